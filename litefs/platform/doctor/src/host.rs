//! Measures the machine that this process runs on. Leaves nothing on its disk.

use std::fs::{self, File};
use std::io;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::process::{Resource, geteuid, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};

use super::machine::{FileSystem, Machine, NoPassthrough, SLOW_SYNC};
use super::settings::Surroundings;
use super::{Finding, checks};
use litefs_config::{ConfigError, Env, Passthrough, Resolved, SecretSource};
use litefs_security::encryption::Keys;
use litefs_security::{Secrets, Tokens, read_text};

/// A disk is slow only if so many syncs in a row are, or all that fit into this time.
const SYNC_TRIES: usize = 5;
const SYNC_PATIENCE: Duration = Duration::from_millis(500);
const CONNECT: Duration = Duration::from_millis(500);

/// Measures everything but the syncs. `has_passthrough` is what a running node has found.
pub fn measure(config: &Resolved, has_passthrough: Option<bool>) -> Machine {
    let dir = existing(&config.data.dir);
    let file_system = file_system_of(dir);
    let has_passthrough = has_passthrough.unwrap_or_else(|| {
        config.fuse.passthrough == Passthrough::Auto && litefs_fuse::probe_passthrough(dir).is_ok()
    });
    let secret = (config.security.secret.file()).and_then(|path| path.metadata().ok());
    Machine {
        mount_obstacle: mount_obstacle(),
        no_passthrough: (!has_passthrough).then(|| why_no_passthrough(config, file_system)),
        file_system,
        sync_time: None,
        free_len: litefs_base::files::free_len(dir),
        memory_len: litefs_base::memory::budget::limit(),
        file_limit: getrlimit(Resource::Nofile).maximum,
        secret_mode: secret.map(|file| file.mode()),
    }
}

/// Reads the secret, token and key files as a start would. A file that only another user may read
/// is not judged.
pub fn unusable_files(config: &Resolved) -> Vec<Finding> {
    type Parse = fn(&str) -> Result<(), String>;
    let secret = match &config.security.secret {
        SecretSource::Beside(path) if !path.exists() => None,
        source => source.file(),
    };
    let tokens = config.security.tokens_file.as_ref();
    let keys = config.data.encryption_key_file.as_ref();
    let files: [(&str, _, Parse); 3] = [
        ("security.secret-file", secret, |text| {
            Secrets::parse(text).map(drop).map_err(|it| it.to_string())
        }),
        ("security.tokens-file", tokens, |text| {
            Tokens::parse(text).map(drop).map_err(|it| it.to_string())
        }),
        ("data.encryption-key-file", keys, |text| {
            (Keys::parse(text.as_bytes()).map(drop)).map_err(|it| it.to_string())
        }),
    ];
    let check = |(key, path, parse): (&str, Option<&PathBuf>, Parse)| {
        let why = match read_text(path?) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return None,
            Err(error) => error.to_string(),
            Ok(text) => parse(&text).err()?,
        };
        let problem = format!("{key}, {}, cannot be used: {why}", path?.display());
        Some(checks::UNUSABLE_FILE.found(
            Env::from_process().hide(&problem),
            "Copy the file from another node, or correct the path.",
        ))
    };
    let refusal = litefs_security::check_is_given(config).err();
    let refusal = refusal.map(|error| match error {
        ConfigError::Setting {
            problem, remedy, ..
        } => checks::UNUSABLE_FILE.found(problem, format!("To start it, {remedy}.")),
        other => checks::UNUSABLE_FILE.found(other.to_string(), "Correct the section security."),
    });
    files.into_iter().filter_map(check).chain(refusal).collect()
}

/// Says why `data.dir` seems to end with its container, and what to do.
///
/// A tmpfs, the temporary directory and `doctor.ignore` show that the user expects the loss.
pub fn volatile_place(config: &Resolved) -> Option<String> {
    let (data, mount) = (existing(&config.data.dir), &config.fuse.dir);
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    let is_overlay = file_system_of(data) == FileSystem::Overlay;
    // The mount of a killed daemon answers no statfs(2), but may still have a device.
    let is_mount_volume = rustix::fs::statfs(mount).is_ok()
        && file_system_of(mount) == FileSystem::Local
        && device(mount) != mount.parent().and_then(device)
        && device(mount) != device(data);
    let is_on_root =
        file_system_of(data) == FileSystem::Local && device(data) == device("/".as_ref());
    let (id, dir) = (checks::VOLATILE_DATA.id, config.data.dir.display());
    let (place, fix) = match () {
        () if config.log.ignored_checks.iter().any(|it| it == id) => return None,
        () if is_mount_volume && (is_overlay || is_on_root) => (
            format!(
                "not on the volume at {} (fuse.dir), where litefs stores nothing",
                mount.display()
            ),
            "Mount that volume",
        ),
        () if is_overlay && !config.data.dir.starts_with(std::env::temp_dir()) => {
            ("on the container's own disk".to_owned(), "Mount a volume")
        }
        () => return None,
    };
    Some(format!(
        "data.dir, {dir}, is {place}, so a new container would begin empty. {fix} at {dir}, as \
         with `docker run -v VOLUME:{dir}`, and copy that directory's files into it first. If \
         this disk lasts, or its data need not, write `doctor: {{ignore: [{id}]}}`"
    ))
}

/// Returns the directory, or the nearest one above it that exists.
fn existing(dir: &Path) -> &Path {
    dir.ancestors().find(|dir| dir.exists()).unwrap_or(dir)
}

/// Says what keeps this user from mounting, and what to do about it.
pub fn mount_obstacle() -> Option<(String, &'static str)> {
    if let Err(error) = File::options().read(true).write(true).open("/dev/fuse") {
        let fix = "Give a container `--device /dev/fuse --cap-add SYS_ADMIN`. On a host, run \
                   `modprobe fuse`, and let this user write the device.";
        return Some((format!("/dev/fuse cannot be opened: {error}"), fix));
    }
    if may_administer() {
        return None;
    }
    if geteuid().is_root() {
        let fix = "Give the container `--cap-add SYS_ADMIN`.";
        return Some(("root lacks CAP_SYS_ADMIN".to_owned(), fix));
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let has_helper = |dir: std::path::PathBuf| {
        dir.join("fusermount3").exists() || dir.join("fusermount").exists()
    };
    (!std::env::split_paths(&path).any(has_helper)).then(|| {
        let problem = "users other than root need fusermount3, which is missing";
        (problem.to_owned(), "Install the package fuse3.")
    })
}

fn may_administer() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_ADMIN))
}

/// Goes through the conditions of `fuse_backing_open` (fs/fuse/backing.c of Linux).
fn why_no_passthrough(config: &Resolved, file_system: FileSystem) -> NoPassthrough {
    // Only the first user namespace maps all ids (user_namespaces(7)).
    let ids = fs::read_to_string("/proc/self/uid_map");
    let is_first_namespace = ids.is_ok_and(|ids| ids.contains("4294967295"));
    match () {
        () if config.fuse.passthrough == Passthrough::Off => NoPassthrough::SwitchedOff,
        () if !may_administer() || !is_first_namespace => NoPassthrough::Unprivileged,
        () if file_system == FileSystem::Overlay => NoPassthrough::Stacked,
        () => NoPassthrough::Kernel(rustix::system::uname().release().to_string_lossy().into()),
    }
}

/// The numbers are those of statfs(2).
fn file_system_of(dir: &Path) -> FileSystem {
    let magic = rustix::fs::statfs(dir).map(|stat| i128::from(stat.f_type) & 0xffff_ffff);
    match magic.unwrap_or_default() {
        0x0102_1994 | 0x8584_58f6 => FileSystem::Memory,
        0x794c_7630 => FileSystem::Overlay,
        0x6969 => FileSystem::Remote("NFS"),
        0xff53_4d42 | 0xfe53_4d42 => FileSystem::Remote("SMB"),
        0x0102_1997 => FileSystem::Remote("9p"),
        0x00c3_6400 => FileSystem::Remote("CephFS"),
        0x6573_5546 => FileSystem::Remote("FUSE or virtiofs"),
        _ => FileSystem::Local,
    }
}

/// Returns the shortest of a few syncs in the data directory, so that one stall does not count.
pub fn sync_time(config: &Resolved) -> Option<Duration> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let file = rustix::fs::open(existing(&config.data.dir), flags, Mode::WUSR).ok()?;
    let file = File::from(file);
    let sync = || -> io::Result<Duration> {
        file.write_all_at(&[1; 4096], 0)?;
        let began = Instant::now();
        file.sync_data().map(|()| began.elapsed())
    };
    let (mut shortest, began) = (Duration::MAX, Instant::now());
    for _ in 0..SYNC_TRIES {
        shortest = shortest.min(sync().ok()?);
        if shortest < SLOW_SYNC || began.elapsed() > SYNC_PATIENCE {
            break;
        }
    }
    Some(shortest)
}

/// Returns what programs of this process would find.
pub fn surroundings() -> Surroundings {
    let joined = std::env::vars_os().map(|(k, v)| format!("{}={}", k.display(), v.display()));
    Surroundings {
        variables: joined.collect(),
        target_of: |path| path.read_link().unwrap_or_else(|_| path.to_owned()),
    }
}

/// Returns whether a process of this name has one of these files open, where this one can see it.
/// Reading a descriptor's link sends no request to the mount.
pub fn holds_open(program: &str, is_wanted: impl Fn(&Path) -> bool) -> bool {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
    let is_it = |process: &PathBuf| {
        fs::read_to_string(process.join("comm")).is_ok_and(|name| name.trim_end() == program)
    };
    let processes = entries("/proc".into()).map(|entry| entry.path());
    let mut descriptors = (processes.filter(is_it)).flat_map(|process| entries(process.join("fd")));
    descriptors.any(|entry| entry.path().read_link().is_ok_and(|file| is_wanted(&file)))
}

/// Returns whether a program takes connections at `HOST:PORT`.
pub fn listens(address: &str) -> bool {
    let mut addresses = address.to_socket_addrs().into_iter().flatten();
    addresses.any(|address| TcpStream::connect_timeout(&address, CONNECT).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_counts_only_while_it_holds_the_file_open() {
        let own = fs::read_to_string("/proc/self/comm").unwrap();
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
        let path = path.canonicalize().unwrap();
        let holds = |program| holds_open(program, |file| file == path);
        assert!(!holds(own.trim_end()));
        let _file = File::open(&path).unwrap();
        assert!(holds(own.trim_end()) && !holds("litestream"));
    }
}
