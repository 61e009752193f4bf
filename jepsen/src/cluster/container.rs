//! Runs the image of `litefs init` as Fly does: with a new root directory at each start, a volume,
//! the platform's variables, and names for the machines.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::image::{self, APP, Image};
use super::{END, Labels, Node, Settings, address};
use crate::http::site;
use crate::os;

const PATH: &str = "/usr/local/bin:/usr/bin:/usr/sbin";

/// The root directory of one machine, with the processes in it.
#[derive(Debug)]
pub(super) struct Container {
    /// It holds mounts of the host's directories. So it lies outside the run's directory, which is
    /// removed recursively.
    root: PathBuf,
}

impl Container {
    pub(super) fn new(settings: &Settings) -> Result<Container> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let index = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("root-{}-{index}", std::process::id());
        let root = settings.dir.canonicalize()?.with_file_name(name);
        Ok(Container { root })
    }

    /// Returns the path of litefs's mount, as the suite sees it.
    pub(super) fn mount(&self) -> PathBuf {
        self.root.join("litefs")
    }

    /// Builds a new root directory. `command` must be `unshare`, and then runs the image's command.
    pub(super) fn prepare(
        &self,
        command: &mut Command,
        settings: &Settings,
        node: &Node,
        litefs: &Path,
    ) -> Result<()> {
        self.remove()?;
        let data = node.data();
        let (host, labels, volume) = (node.host, node.labels, data.as_path());
        fs::create_dir_all(volume)?;
        let (project, outside) = (image::project(settings), site::outside_dir(&settings.dir));
        let mut build = Command::new("sh");
        build.args(["-c", include_str!("container.sh"), "container.sh"]);
        build.args([&self.root, &project, volume, &hosts_file(settings), litefs]);
        os::run(build.args([&std::env::current_exe()?, &outside, &settings.backup_dir()]))?;

        if settings.options.sleep_after.is_some() {
            fs::write(self.root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
            fs::write(self.root.join("etc/resolv.conf"), "nameserver 127.0.0.1\n")?;
        }

        let image = Image::parse(&fs::read_to_string(project.join("Dockerfile"))?)?;
        let steps = image.steps.join("\n");
        // Each start builds the image again, so the stamp needs a name.
        let mut build = Command::new("unshare");
        self.enter(&mut build)
            .env("LITEFS_RELEASE", format!("r{}", labels.release.no));
        os::run(build.args(["sh", "-ec", &steps]))?;

        let secret = fs::read_to_string(project.join("litefs.secret"))?;
        (self.enter(command).args(image.command).envs(image.env))
            .env("FLY_APP_NAME", APP)
            .env("FLY_MACHINE_ID", format!("n{host}"))
            .env("FLY_REGION", labels.region_name())
            .env("FLY_IMAGE_REF", format!("{APP}:{}", labels.release.no))
            .env("PRIMARY_REGION", Labels::first(settings, 0).region_name())
            .env("LITEFS_SECRET", secret)
            .env(
                site::Release::VARIABLE,
                serde_json::to_string(&labels.release)?,
            )
            .env(site::OUTSIDE, outside);
        Ok(())
    }

    fn enter<'a>(&self, unshare: &'a mut Command) -> &'a mut Command {
        unshare.env_clear().env("PATH", PATH);
        unshare.arg("--root").arg(&self.root).arg("--wd=/app")
    }

    /// Sends a signal to the application's processes, and returns their number. litefs's own are
    /// left out, because they must end the others if the suite dies.
    pub(super) fn signal_programs(&self, signal: i32) -> usize {
        os::signal_runs_of(&self.root.join("usr/local/bin/app"), signal)
    }

    /// Releases the volume and the root directory. The daemon must have ended.
    pub(super) fn remove(&self) -> Result<()> {
        if !self.root.exists() {
            return Ok(());
        }
        os::abort_fuse(&self.mount());
        let deadline = Instant::now() + END;
        while self.signal_programs(libc::SIGKILL) > 0 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
        // A killed daemon leaves its place bound, and that keeps its backing files open.
        os::detach(&self.root.join("app/up"));
        os::detach(&self.mount());
        // After a lazy unmount, the disk's file system could outlive a power cut.
        let released = os::unmount(&self.root.join("var/lib/litefs"));
        os::detach(&self.root);
        fs::remove_dir(&self.root).with_context(|| format!("remove {}", self.root.display()))?;
        released
    }
}

fn hosts_file(settings: &Settings) -> PathBuf {
    settings.dir.join("hosts")
}

/// Gives each machine its name, and the app's name to all. Machines that sleep have a name server.
pub(super) fn publish(settings: &Settings, hosts: &[usize]) -> Result<()> {
    let mut text = "127.0.0.1 localhost\n".to_owned();
    for host in (hosts.iter()).filter(|_| settings.options.sleep_after.is_none()) {
        let address = address(*host);
        text += &format!("{address} n{host}.vm.{APP}.internal {APP}.internal\n");
    }
    // Running machines have the file mounted, and must never find it empty.
    let mut options = fs::File::options();
    options.write(true).create(true).truncate(false);
    let mut file = options.open(hosts_file(settings))?;
    Ok(file.write_all(format!("{text:4095}\n").as_bytes())?)
}
