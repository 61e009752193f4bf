//! Tests the file's place, and loads the file into programs of each kind.

use std::process::Output;

use tempfile::TempDir;

use super::*;

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o777
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn directory() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    set_mode(dir.path(), 0o755);
    dir
}

#[test]
fn all_users_can_read_the_file_and_it_comes_back_after_damage() {
    let parent = directory();
    let path = place_below(parent.path()).unwrap();
    let dir = path.parent().unwrap();
    assert_eq!((mode(dir), mode(&path)), (0o755, 0o444));
    let damages: [&dyn Fn(); 3] = [
        &|| fs::remove_dir_all(dir).unwrap(),
        &|| set_mode(&path, 0o666),
        &|| {
            fs::remove_file(&path)
                .and(fs::write(&path, "torn"))
                .unwrap()
        },
    ];
    for damage in damages {
        damage();
        assert_eq!(place_below(parent.path()).unwrap(), path);
        assert!(fs::read(&path).unwrap() == LIBRARY && mode(&path) == 0o444);
    }
}

#[test]
fn a_place_where_another_user_could_put_a_file_is_refused() {
    let top = directory();
    let parent = top.path().join("parent");
    let dir = parent.join(DIR);
    place_below(&parent).unwrap();
    for (path, open) in [
        (top.path(), 0o777),
        (&parent, 0o1777),
        (&parent, 0o775),
        (&dir, 0o777),
    ] {
        set_mode(path, open);
        let error = place_below(&parent).unwrap_err().to_string();
        assert!(error.starts_with("another user can write"), "{error}");
        set_mode(path, 0o755);
    }
    fs::remove_dir_all(&dir).unwrap();
    std::os::unix::fs::symlink(top.path(), &dir).unwrap();
    assert!(place_below(&parent).is_err());
    assert!(place_below(&top.path().join("a b")).is_err());
}

#[test]
fn the_library_comes_last_and_once() {
    let ours = "/run/litefs-preload/2.so";
    for (list, before) in [
        ("", ""),
        (ours, ""),
        ("a.so /lib/b.so", "a.so:/lib/b.so:"),
        ("/tmp/litefs-preload-0/1.so:a.so", "a.so:"),
    ] {
        let expected = OsString::from(format!("{before}{ours}"));
        assert_eq!(add_to(list.as_ref(), ours.as_ref()), expected);
    }
}

/// Compiles C in a directory. The words are the compiler and its arguments.
fn compile(dir: &Path, words: &str, source: &str) {
    fs::write(dir.join("source.c"), source).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{words} source.c")]);
    assert_is_silent(shell.current_dir(dir).output());
}

fn assert_is_silent(done: io::Result<Output>) {
    let done = done.unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    let status = done.status;
    assert!(status.success() && said.is_empty(), "{status}: {said}");
}

/// Returns a command for the compiled program, with the library.
fn program(dir: &Path) -> Command {
    let mut command = Command::new(dir.join("a.out"));
    command.env("LD_PRELOAD", place_below(dir).unwrap());
    command.current_dir(dir);
    command
}

fn is_installed(tool: &str) -> bool {
    Command::new(tool).output().is_ok()
}

/// Locks as SQLite does: in `main`, in a signal handler, after `vfork`, and on a cancelled thread.
const LOCKER: &str = r#"
#define _GNU_SOURCE
#include <assert.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>
static int fd;
static int lock(int on, int command, short kind) {
  struct flock lock = {.l_type = kind, .l_start = 120, .l_len = 1};
  return fcntl(on, command, &lock);
}
static void handle(int signal) {
  errno = EDOM;
  assert(lock(fd, F_SETLK, F_WRLCK) == 0 && errno == EDOM);
}
static void *wait_for_ever(void *unused) {
  lock(open("file", O_RDWR), F_OFD_SETLKW, F_WRLCK);
  return 0;
}
int main(void) {
  Dl_info found;
  assert(dladdr(dlsym(RTLD_DEFAULT, "fcntl"), &found) && strstr(found.dli_fname, "litefs-preload"));
  fd = open("file", O_RDWR | O_CREAT, 0600);
  assert(fcntl(fd, F_DUPFD, 100) == 100);
  assert(lock(-1, F_SETLK, F_WRLCK) == -1 && errno == EBADF);
  assert(fcntl(fd, F_SETLK, 0) == -1 && errno == EFAULT);
  signal(SIGUSR1, handle);
  raise(SIGUSR1);
  if (vfork() == 0) _exit(lock(fd, F_SETLK, F_WRLCK) == -1 && errno == EAGAIN ? 0 : 1);
  int status;
  assert(wait(&status) > 0 && status == 0);
#ifdef __GLIBC__
  pthread_t thread;
  void *result;
  pthread_create(&thread, 0, wait_for_ever, 0);
  pthread_cancel(thread);
  assert(pthread_join(thread, &result) == 0 && result == PTHREAD_CANCELED);
#endif
}
"#;

#[test]
fn a_program_with_glibc_locks_as_without_the_library() {
    let dir = directory();
    compile(dir.path(), "cc -pthread", LOCKER);
    assert_is_silent(program(dir.path()).output());
}

#[test]
fn a_program_with_musl_locks_as_without_the_library() {
    if !is_installed("musl-gcc") {
        litefs_testkit::skip!("musl-gcc is not installed");
    }
    let dir = directory();
    compile(dir.path(), "musl-gcc", LOCKER);
    assert_is_silent(program(dir.path()).output());
}

/// Go makes such a file with `CGO_ENABLED=0` and `-buildmode=pie`.
#[test]
fn a_program_with_a_loader_and_no_c_library_starts() {
    let exit = match cfg!(target_arch = "x86_64") {
        true => r#"__asm__("_start: .globl _start; mov $60, %eax; xor %edi, %edi; syscall");"#,
        false => r#"__asm__("_start: .globl _start; mov x8, 93; mov x0, 0; svc 0");"#,
    };
    let dir = directory();
    compile(dir.path(), "cc -nostdlib -fPIE -pie", exit);
    assert_is_silent(program(dir.path()).output());
}

/// The loader ignores a path with a slash for such a program (ld.so(8), "Secure-execution mode").
#[test]
fn a_program_with_file_capabilities_starts_without_a_complaint() {
    if user() != 0 || !is_installed("setcap") {
        litefs_testkit::skip!("it needs root and setcap");
    }
    let dir = directory();
    let source = "#include <sys/auxv.h>\nint main(void) { return !getauxval(AT_SECURE); }";
    compile(dir.path(), "cc", source);
    let mut setcap = Command::new("setcap");
    setcap.args(["cap_net_bind_service=ep", "a.out"]);
    assert_is_silent(setcap.current_dir(&dir).output());
    let mut program = program(dir.path());
    assert_is_silent(std::os::unix::process::CommandExt::uid(&mut program, 65534).output());
}
