//! Runs `litefs init` on the site's project, and reads the image that its Dockerfile describes.
//!
//! litefs.yml gets only these edits: a backup, times in the log, the FUSE path, and `--lease-ttl`.
//! With `sleep`, it also gets a short time and the address of the stand-in platform.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

use super::{READY, Settings};
use crate::http::site;
use crate::os;

/// The name of the app on the platform.
pub(crate) const APP: &str = "site";
/// The port of `sleep.wake`, in the node's own network.
pub(crate) const WAKE_PORT: u16 = 8099;

/// The instructions of a Dockerfile.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Image {
    /// Lines for a shell, which build the image from a copy of the project.
    pub(super) steps: Vec<String>,
    pub(super) env: Vec<(String, String)>,
    pub(super) command: Vec<String>,
}

/// Returns the directory of the project.
pub(super) fn project(settings: &Settings) -> PathBuf {
    settings.dir.join("project")
}

/// Writes the project, and lets `litefs init` add its files.
pub(super) fn init(settings: &Settings) -> Result<()> {
    let dir = project(settings);
    fs::create_dir_all(&dir)?;
    for (name, text) in site::PROJECT {
        // In half of the runs, only the server has the library.
        let start = [": app ", ": env -u LD_PRELOAD app "][usize::from(settings.seed & 2 != 0)];
        fs::write(dir.join(name), text.replace(": app ", start))?;
    }
    if settings.options.sleep_after.is_some() {
        // `init` lets no project with a worker sleep.
        fs::write(dir.join("Procfile"), "release: app site migrate\n")?;
    }
    let other = (settings.daemon.other.as_ref()).filter(|_| settings.options.begins_with_other);
    let mut command = Command::new(other.unwrap_or(&settings.daemon.litefs));
    command.arg("init").arg(&dir).args(site::INIT_FLAGS);
    command.arg(match settings.workload.is_primary_only() {
        true => "--runs-on=primary",
        false => "--runs-on=all",
    });
    command.args(settings.options.sleep_after.map(|_| "--sleep=all"));
    command.args(["--yes", "--target=fly", "--image=litefs", "--name", APP]);
    os::output(&mut command, &settings.dir.join("init"), READY).context("litefs init")?;
    edit(&dir.join("litefs.yml"), settings)
}

fn edit(path: &Path, settings: &Settings) -> Result<()> {
    let mut text = fs::read_to_string(path)?;
    for line in [
        "  layout: near",
        "  home: \"${PRIMARY_REGION}\"",
        "fuse:\n",
        "lease:\n",
        "durability: gated",
        match settings.workload.is_primary_only() {
            true => "  cache: true",
            false => "write-forwarding: sqlite-preload",
        },
    ] {
        let has_line = text.contains(&format!("\n{line}"));
        ensure!(has_line, "the litefs.yml of `init` lacks {line:?}");
    }
    if !settings.options.has_passthrough {
        text = text.replace("\nfuse:\n", "\nfuse:\n  passthrough: \"off\"\n");
    }
    if let Some(ttl) = &settings.daemon.lease_ttl {
        text = text.replace("\nlease:\n", &format!("\nlease:\n  ttl: {ttl}\n"));
    }
    if let Some(after) = settings.options.sleep_after {
        let fly = "after: 5m\n  wake: \"https://${FLY_APP_NAME}.fly.dev/";
        ensure!(text.contains(fly), "the litefs.yml of `init` lacks {fly:?}");
        let own = format!("after: {after:?}\n  wake: \"http://127.0.0.1:{WAKE_PORT}/");
        text = text.replace(fly, &own);
        // These files stand for other services. A node that reports them as state stays awake.
        let outside = site::outside_dir(&settings.dir);
        text += &format!("doctor: {{ignore: [\"state:{}\"]}}\n", outside.display());
    }
    if settings.options.backup_interval.is_some() {
        text += &format!("backup: {{url: \"{}\"}}\n", settings.backup_url(""));
    }
    Ok(fs::write(path, text + "log: {timestamp: true}\n")?)
}

impl Image {
    /// Fails for an unknown instruction, so that no part of `init`'s block is silently left out.
    pub(super) fn parse(dockerfile: &str) -> Result<Image> {
        let mut image = Image::default();
        for line in dockerfile.lines().filter(|line| !line.starts_with('#')) {
            match line.split_once(' ').unwrap_or((line, "")) {
                // A container is given the litefs under test.
                ("COPY", rest) if rest.starts_with("--from=") => {}
                ("COPY", rest) => image.steps.push(format!("install -D {rest}")),
                ("RUN", rest) if rest.starts_with('[') => {
                    let words: Vec<String> = serde_json::from_str(rest)?;
                    image.steps.push(format!("'{}'", words.join("' '")));
                }
                ("RUN", rest) => image.steps.push(rest.to_owned()),
                ("ENV", rest) if !rest.contains(['\'', '"', ' ']) => {
                    let (name, value) = rest.split_once('=').context("ENV without a value")?;
                    image.env.push((name.to_owned(), value.to_owned()));
                }
                ("CMD", rest) => image.command = serde_json::from_str(rest)?,
                ("" | "FROM" | "EXPOSE", _)
                | ("ARG", "LITEFS_RELEASE")
                | ("WORKDIR", "/app")
                | ("USER", "0:0")
                | ("STOPSIGNAL", "SIGTERM")
                | ("ENTRYPOINT", "[]") => {}
                _ => bail!("the suite cannot build this line of a Dockerfile: {line}"),
            }
        }
        Ok(image)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dockerfile_is_followed_or_refused() {
        let text = "FROM a\nCMD [\"old\"]\n\n# litefs\nCOPY --from=b /c /c\nCOPY d /etc/d\n\
                    RUN ln -s e f\nENV G=h\nCMD [\"litefs\", \"mount\"]\n";
        let image = Image::parse(text).unwrap();
        assert_eq!(image.steps, ["install -D d /etc/d", "ln -s e f"]);
        assert_eq!(image.env, [("G".to_owned(), "h".to_owned())]);
        assert_eq!(image.command, ["litefs", "mount"]);
        let stamped = Image::parse("ARG LITEFS_RELEASE\nRUN [\"litefs\",\"stamp\"]").unwrap();
        assert_eq!(stamped.steps, ["'litefs' 'stamp'"]);
        assert!(Image::parse("USER app").is_err());
    }
}
