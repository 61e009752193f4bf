//! What is borrowed from the kernel, so that nothing is left behind however the suite ends.
//!
//! | thing | how it goes away |
//! |---|---|
//! | network namespaces | they have no names, and live as long as a process in them or our descriptor |
//! | mounts | they are in a mount namespace of ours |
//! | loop devices | attached by `mount -o loop`, which lets them go with the mount |
//! | control groups | a process of their own removes them when we die (`group`) |
//! | nodes and clients | the kernel kills them when we die |
//!
//! Only the directory with images and logs stays when the suite is killed.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use litefs_wan::Namespace;

/// Says why clusters cannot be run here, if so.
pub(crate) fn cannot_run() -> Option<String> {
    // SAFETY: it has no preconditions.
    if unsafe { libc::geteuid() } != 0 {
        return Some("namespaces and mounts need root".into());
    }
    if !Path::new("/dev/fuse").exists() {
        return Some("there is no /dev/fuse".into());
    }
    for (program, package) in [
        ("ip", "iproute2"),
        ("nft", "nftables"),
        ("mkfs.ext4", "e2fsprogs"),
    ] {
        let found = ["/usr/sbin", "/sbin", "/usr/bin", "/bin"];
        if !found
            .iter()
            .any(|dir| Path::new(dir).join(program).exists())
        {
            return Some(format!("{program} is missing: install {package}"));
        }
    }
    Namespace::new()
        .err()
        .map(|e| format!("network namespaces cannot be made: {e}"))
}

/// Finds a program: in the variable with its name in capitals, on the `PATH`, or in a folder of
/// `target/tools`.
pub(crate) fn find_tool(name: &str, folder: &str) -> Option<PathBuf> {
    let named = std::env::var_os(name.to_uppercase()).map(PathBuf::from);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let suite = std::env::current_exe().ok();
    let tools = suite.map(|suite| suite.with_file_name("../tools").join(folder));
    let dirs = std::env::split_paths(&path).chain(tools);
    let mut all = named.into_iter().chain(dirs.map(|dir| dir.join(name)));
    all.find(|path| path.is_file())?.canonicalize().ok()
}

/// Moves this process into a mount namespace of its own. Before any thread is started.
pub(crate) fn own_mounts() -> Result<()> {
    // SAFETY: no memory is touched.
    let moved = unsafe { libc::unshare(libc::CLONE_NEWNS) };
    anyhow::ensure!(moved == 0, "unshare mounts: {}", io::Error::last_os_error());
    run(Command::new("mount").args(["--make-rprivate", "/"]))
}

/// Runs a program to its end, which must be success.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("{command:?}"))?;
    if !output.status.success() {
        bail!(
            "{command:?}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(())
}

/// Runs a command, and returns its output. Both streams stay in files beside `stem`.
pub(crate) fn output(command: &mut Command, stem: &Path, patience: Duration) -> Result<String> {
    let [out, err] = ["out", "err"].map(|end| stem.with_added_extension(end));
    command.stdin(std::process::Stdio::null());
    command
        .stdout(File::create(&out)?)
        .stderr(File::create(&err)?);
    die_with_us(command);
    let mut child = command.spawn().with_context(|| format!("{command:?}"))?;
    let Some(status) = wait_end(&mut child, patience) else {
        signal(&child, libc::SIGKILL);
        wait_end(&mut child, patience);
        anyhow::bail!("it took longer than {patience:?}");
    };
    let errors = std::fs::read_to_string(err)?;
    anyhow::ensure!(status.success(), "{} ({status})", errors.trim());
    Ok(std::fs::read_to_string(out)?)
}

/// Has the kernel kill the program when the suite dies.
pub(crate) fn die_with_us(command: &mut Command) {
    // SAFETY: between fork and exec only a system call is made.
    unsafe {
        command.pre_exec(
            || match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            },
        );
    }
}

/// Starts the program in a time namespace: its monotonic clock is ahead by so much.
pub(crate) fn with_monotonic_ahead(command: &mut Command, by: Duration) {
    let offsets = format!("monotonic {0} 0\nboottime {0} 0\n", by.as_secs());
    // SAFETY: between fork and exec only system calls are made.
    unsafe {
        command.pre_exec(move || {
            if libc::unshare(libc::CLONE_NEWTIME) != 0 {
                return Err(io::Error::last_os_error());
            }
            let path = c"/proc/self/timens_offsets";
            let fd = libc::open(path.as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
            let written = libc::write(fd, offsets.as_ptr().cast(), offsets.len());
            match usize::try_from(written) {
                Ok(n) if n == offsets.len() => Ok(()),
                _ => Err(io::Error::last_os_error()),
            }
        });
    }
}

/// Replaces the rules for packets that come in: those of the given addresses are dropped.
pub(crate) fn drop_from(net: &Namespace, addresses: &[String]) -> Result<()> {
    let rule = format!("ip saddr {{ {} }} drop;", addresses.join(", "));
    filter(net, "cut", (!addresses.is_empty()).then_some(rule))
}

/// Drops one packet in so many that come from outside, by chance; none if there is no number.
pub(crate) fn lose_packets(net: &Namespace, one_in: Option<u64>) -> Result<()> {
    let rule = |n| format!("iifname != \"lo\" numgen random mod {n} == 0 drop;");
    filter(net, "loss", one_in.map(rule))
}

/// Puts a rule for packets that come in into a table of that name, in place of what was there.
pub(crate) fn filter(net: &Namespace, table: &str, rule: Option<String>) -> Result<()> {
    let mut rules = format!("table inet {table} {{}}\ndelete table inet {table}\n");
    if let Some(rule) = rule {
        rules += &format!(
            "table inet {table} {{\nchain in {{\ntype filter hook input priority 0;\n{rule}\n}}\n}}\n"
        );
    }
    let mut nft = net.command("nft");
    nft.args(["-f", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped());
    let mut nft = nft.spawn().context("nft")?;
    nft.stdin
        .take()
        .context("nft")?
        .write_all(rules.as_bytes())?;
    let output = nft.wait_with_output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "nft: {said}");
    Ok(())
}

/// Asks the node in the network of this thread.
pub(crate) fn ask(
    port: u16,
    method: &str,
    path: &str,
    patience: Duration,
) -> Result<(u16, String)> {
    // A node takes commands on its Unix socket.
    let name = std::os::unix::net::SocketAddr::from_abstract_name(format!("litefs/:{port}"))?;
    if method != "GET"
        && let Ok(unix) = UnixStream::connect_addr(&name)
    {
        unix.set_read_timeout(Some(patience))?;
        return exchange(unix, method, path);
    }
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let tcp = TcpStream::connect_timeout(&address, patience)?;
    tcp.set_read_timeout(Some(patience))?;
    exchange(tcp, method, path)
}

fn exchange(
    mut node: impl io::Read + io::Write,
    method: &str,
    path: &str,
) -> Result<(u16, String)> {
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: node\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    );
    node.write_all(request.as_bytes())?;
    let mut answer = String::new();
    node.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
    let status = head.split_whitespace().nth(1).context("no status")?;
    Ok((status.parse()?, body.to_owned()))
}

/// A disk: an ext4 file system in a file.
#[derive(Debug)]
pub(crate) struct Disk {
    file: PathBuf,
    /// Where it is mounted.
    pub(crate) at: PathBuf,
    bytes: u64,
}

impl Disk {
    pub(crate) fn new(dir: &Path, bytes: u64) -> Result<Disk> {
        let disk = Disk {
            file: dir.join("disk.img"),
            at: dir.join("disk"),
            bytes,
        };
        std::fs::create_dir_all(&disk.at)?;
        disk.format()?;
        disk.mount()?;
        Ok(disk)
    }

    fn format(&self) -> Result<()> {
        let file = File::create(&self.file)?;
        file.set_len(self.bytes)?;
        run(Command::new("mkfs.ext4")
            .args(["-q", "-F", "-m", "0"])
            .arg(&self.file))
    }

    fn mount(&self) -> Result<()> {
        run(Command::new("mount")
            .args(["-t", "ext4", "-o", "loop,errors=remount-ro"])
            .arg(&self.file)
            .arg(&self.at))
    }

    pub(crate) fn unmount(&self) -> Result<()> {
        unmount(&self.at)
    }

    /// The power fails: what was not synced is forgotten, and nothing works until the machine is up again.
    pub(crate) fn cut(&self) -> Result<()> {
        const EXT4_IOC_SHUTDOWN: libc::c_ulong = 0x8004_587d;
        let no_log_flush: u32 = 2;
        let dir = File::open(&self.at)?;
        // SAFETY: the descriptor is open, and the argument is a pointer to a u32.
        let done =
            unsafe { libc::ioctl(dir.as_raw_fd(), EXT4_IOC_SHUTDOWN, &raw const no_log_flush) };
        anyhow::ensure!(done == 0, "cut: {}", io::Error::last_os_error());
        Ok(())
    }

    /// The machine is up again: the journal is replayed.
    pub(crate) fn come_back(&self) -> Result<()> {
        self.unmount()?;
        self.mount()
    }

    /// The disk is replaced by an empty one.
    pub(crate) fn replace(&self) -> Result<()> {
        self.unmount()?;
        std::fs::remove_file(&self.file)?;
        self.format()?;
        self.mount()
    }

    /// Removes the image of a disk that is not mounted.
    pub(crate) fn discard(&self) -> Result<()> {
        Ok(std::fs::remove_file(&self.file)?)
    }

    /// Holds back all writes and syncs, until the result is dropped.
    pub(crate) fn freeze(&self) -> Result<Frozen> {
        // A process of its own thaws it, also if the suite dies: a frozen disk cannot be unmounted.
        let script = "trap '' INT TERM HUP PIPE; fsfreeze -f \"$1\" || exit; echo; read -r _; fsfreeze -u \"$1\"";
        let mut sh = Command::new("sh");
        sh.args(["-c", script, "sh"]).arg(&self.at);
        let mut frozen = Frozen(sh.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let said = frozen.0.stdout.as_mut().context("fsfreeze")?;
        said.read_exact(&mut [0]).context("fsfreeze")?;
        Ok(frozen)
    }

    /// Copies the disk as it is at one moment.
    pub(crate) fn snapshot(&self, to: &Path) -> Result<()> {
        let _frozen = self.freeze()?;
        run(Command::new("cp")
            .arg("--sparse=always")
            .arg(&self.file)
            .arg(to))
    }

    /// Puts a snapshot in the place of the disk, which uses the snapshot up.
    pub(crate) fn restore(&self, snapshot: &Path) -> Result<()> {
        self.unmount()?;
        std::fs::rename(snapshot, &self.file)?;
        self.mount()
    }

    /// Reports an error to the file system, which then is read-only until it is mounted again
    /// (`trigger_test_error` in fs/ext4/sysfs.c).
    pub(crate) fn turn_read_only(&self) -> Result<()> {
        let device = self.at.metadata()?.dev();
        let (major, minor) = (libc::major(device), libc::minor(device));
        let link = std::fs::read_link(format!("/sys/dev/block/{major}:{minor}"))?;
        let name = link.file_name().unwrap_or_default().to_string_lossy();
        anyhow::ensure!(name.starts_with("loop"), "{name} is no disk of the suite");
        let trigger = format!("/sys/fs/ext4/{name}/trigger_fs_error");
        std::fs::write(&trigger, "the chaos suite").context(trigger)
    }

    /// Takes all space that is free.
    pub(crate) fn fill(&self) -> Result<()> {
        let ballast = File::create(self.ballast())?;
        // In ever smaller bites; the file system keeps a little for itself.
        let (mut at, mut bite) = (0_i64, 64_i64 << 20);
        while bite >= 4096 {
            // SAFETY: the descriptor is open.
            let done = unsafe { libc::fallocate(ballast.as_raw_fd(), 0, at, bite) };
            match done {
                0 => at += bite,
                _ if io::Error::last_os_error().kind() == io::ErrorKind::StorageFull => bite /= 2,
                _ => bail!("fill: {}", io::Error::last_os_error()),
            }
        }
        Ok(())
    }

    pub(crate) fn free(&self) -> Result<()> {
        match std::fs::remove_file(self.ballast()) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e.into()),
            _ => {}
        }
        // Blocks come back when the removal is committed.
        File::open(&self.at)?.sync_all()?;
        Ok(())
    }

    fn ballast(&self) -> PathBuf {
        self.at.join("ballast")
    }
}

/// Keeps a disk frozen.
#[derive(Debug)]
pub(crate) struct Frozen(Child);

impl Drop for Frozen {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.0.wait();
    }
}

/// Ends a FUSE mount as a reboot would: whoever waits for its daemon gets an error.
pub(crate) fn abort_fuse(at: &Path) {
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let at = at.display().to_string();
    for line in table.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        let is_fuse = line
            .split(" - ")
            .nth(1)
            .is_some_and(|kind| kind.starts_with("fuse"));
        if let (true, Some(&device), true) =
            (fields.get(4) == Some(&at.as_str()), fields.get(2), is_fuse)
            && let Some(connection) = device.strip_prefix("0:")
        {
            let abort = format!("/sys/fs/fuse/connections/{connection}/abort");
            let _ = std::fs::write(abort, "1");
        }
    }
}

/// Unmounts a file system, once no process uses it.
pub(crate) fn unmount(at: &Path) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        match run(Command::new("umount").arg(at)) {
            Ok(()) => return Ok(()),
            Err(e) if Instant::now() > deadline => return Err(e),
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

/// Takes away all that is mounted at a place.
pub(crate) fn detach(at: &Path) {
    while run(Command::new("umount").arg("-l").arg(at)).is_ok() {}
}

/// Sends a signal to a child that has not been waited for.
pub(crate) fn signal(child: &Child, signal: i32) {
    if let Ok(pid) = i32::try_from(child.id()) {
        // SAFETY: the child is ours and not yet waited for.
        unsafe { libc::kill(pid, signal) };
    }
}

/// Sends a signal to the processes of an executable in a container. Returns their number.
pub(crate) fn signal_runs_of(executable: &Path, signal: i32) -> usize {
    let all = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let runs = all.filter(|it| {
        it.path()
            .join("exe")
            .read_link()
            .is_ok_and(|it| it == executable)
    });
    let pids = runs.filter_map(|it| it.file_name().to_str()?.parse().ok());
    // SAFETY: no memory is touched.
    pids.filter(|pid| unsafe { libc::kill(*pid, signal) } == 0)
        .count()
}

/// Waits for a child's end.
pub(crate) fn wait_end(child: &mut Child, patience: Duration) -> Option<std::process::ExitStatus> {
    let deadline = Instant::now() + patience;
    loop {
        match child.try_wait() {
            Ok(Some(status)) => return Some(status),
            _ if Instant::now() > deadline => return None,
            _ => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}
