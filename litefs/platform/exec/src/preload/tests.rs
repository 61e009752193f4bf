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
  assert(lock(fd, F_SETLK, F_WRLCK) == 0 && write(fd, "ab", 2) == 2 && errno == EDOM);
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
  assert(pwrite(fd, "c", 1, 7) == 1 && lseek(fd, 0, SEEK_CUR) == 2 && lseek(fd, 0, SEEK_END) == 8);
  assert(write(-1, "a", 1) == -1 && errno == EBADF);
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

/// Has a table like SQLite's. With `-DKIND=const`, it cannot be mended.
const PLUGIN: &str = r#"
#include <fcntl.h>
#include <unistd.h>
#ifndef KIND
#define KIND
#endif
void *KIND table[] = {fcntl, getpid, write, pwrite};
"#;

/// Opens plugins by a path, by its own `RUNPATH` and by its own `$ORIGIN`, also from a constructor.
const OPENER: &str = r#"
#define _GNU_SOURCE
#include <assert.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <string.h>
#include <unistd.h>
static int has_library(const char *path, int flags) {
  void *plugin = dlopen(path, RTLD_LAZY | flags);
  assert(plugin && !dlerror());
  void **table = dlsym(plugin, "table");
  assert(table[1] == getpid);
  int is_ours = table[0] == dlsym(RTLD_DEFAULT, "fcntl");
  assert((table[2] == dlsym(RTLD_DEFAULT, "write")) == is_ours);
  assert((table[3] == dlsym(RTLD_DEFAULT, "pwrite")) == is_ours);
  assert(((int (*)(int, int, ...))table[0])(1, F_GETFD) == 0 && dlclose(plugin) == 0);
  return is_ours;
}
__attribute__((constructor)) static void run(void) {
  assert(has_library("plugins/libtable.so", RTLD_DEEPBIND));
  assert(has_library("plugins/libuser.so", RTLD_DEEPBIND));
  assert(!has_library("plugins/libconstant.so", RTLD_DEEPBIND));
  assert(has_library("libtable.so", 0) && has_library("$ORIGIN/plugins/libtable.so", 0));
  assert(!has_library("libtable.so", RTLD_DEEPBIND));
  assert(!has_library("$ORIGIN/plugins/libtable.so", RTLD_DEEPBIND));
  assert(!dlopen("/missing.so", RTLD_LAZY | RTLD_DEEPBIND) && strstr(dlerror(), "/missing.so"));
  assert(dlopen(0, RTLD_LAZY | RTLD_DEEPBIND));
}
"#;

#[test]
fn a_table_that_is_bound_deeply_is_mended_and_dlopen_keeps_its_caller() {
    let top = directory();
    let (dir, shared) = (top.path(), "cc -shared -fPIC -Wl,--no-as-needed");
    fs::create_dir(dir.join("plugins")).unwrap();
    let runpath = |path: &str| format!("-Wl,--enable-new-dtags,-rpath,'$ORIGIN{path}'");
    let needs_table = format!("plugins/libuser.so -Lplugins -ltable {}", runpath(""));
    for (output, source) in [
        ("plugins/libtable.so", PLUGIN),
        ("plugins/libconstant.so -DKIND=const -Wl,-z,relro", PLUGIN),
        (&needs_table, ""),
        (&format!("libopener.so {}", runpath("/plugins")), OPENER),
    ] {
        compile(dir, &format!("{shared} -o {output}"), source);
    }
    let main = "int main(void) { return 0; }";
    compile(dir, "cc -Wl,--no-as-needed ./libopener.so", main);
    assert_is_silent(program(dir).output());
}

/// Takes the place of the C library's `system`, after the library.
const SHIM: &str = "int system(const char *command) { return 42; }";

const CALLER: &str = r#"
#include <assert.h>
#include <dlfcn.h>
int main(int count, char **paths) {
  while (--count) {
    int (*call)(void) = dlsym(dlopen(paths[count], RTLD_LAZY | RTLD_DEEPBIND), "call");
    assert(call() == (count == 1 ? 7 : 42));
  }
}
"#;

#[test]
fn the_calls_of_a_plugin_that_is_bound_deeply_pass_the_library_unless_they_are_its_own() {
    let top = directory();
    let (dir, shared) = (top.path(), "cc -shared -fPIC -fno-builtin");
    let plugin = "int system(const char *); int call(void) { return system(\"true\"); }";
    let own = format!("{plugin} int system(const char *command) {{ return 7; }}");
    let plugins = [
        ("./own.so", "", own.as_str()),
        ("./lazy.so", "-Wl,-z,lazy", plugin),
        ("./now.so", "-Wl,-z,now,-z,relro", plugin),
        ("./direct.so", "-fno-plt -Wl,-z,relro", plugin),
    ];
    for (name, flags, source) in plugins {
        compile(dir, &format!("{shared} {flags} -o {name}"), source);
    }
    // This one has only the older table of symbols.
    let shim = format!("{shared} -Wl,--hash-style=sysv -o shim.so");
    compile(dir, &shim, SHIM);
    compile(dir, "cc", CALLER);
    let both = format!("{}:./shim.so", place_below(dir).unwrap().display());
    let mut caller = program(dir);
    caller.args(plugins.map(|it| it.0)).env("LD_PRELOAD", both);
    assert_is_silent(caller.output());
}

/// Passes arguments on the stack, writes in a signal handler, and is cancelled in a `write`.
const WRITER: &str = r#"
#include <assert.h>
#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>
static int ends[2];
static void handle(int signal) {
  errno = EDOM;
  assert(write(ends[1], "x", 1) == 1 && errno == EDOM);
}
static void *fill(void *unused) {
  for (;;) write(ends[1], "x", 1);
}
int main(void) {
  assert(pipe(ends) == 0 && write(-1, "x", 1) == -1 && errno == EBADF);
  signal(SIGUSR1, handle);
  raise(SIGUSR1);
  if (vfork() == 0) execlp("sh", "sh", "-c", "exit $7", "0", "1", "2", "3", "4", "5", "6", "9", NULL);
  int status;
  assert(wait(&status) > 0 && WEXITSTATUS(status) == 9);
  pthread_t thread;
  void *result;
  pthread_create(&thread, 0, fill, 0);
  pthread_cancel(thread);
  assert(pthread_join(thread, &result) == 0 && result == PTHREAD_CANCELED);
}
"#;

#[test]
fn a_program_writes_and_starts_others_as_without_the_library() {
    for compiler in ["cc", "musl-gcc"].into_iter().filter(|it| is_installed(it)) {
        let dir = directory();
        compile(dir.path(), &format!("{compiler} -pthread"), WRITER);
        assert_is_silent(program(dir.path()).output());
    }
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
