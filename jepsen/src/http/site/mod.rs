//! The workload `site`: an application as `litefs init` deploys it, and its visitors.
//!
//! ```text
//! visitors ─ visits ─ browser ─┬─ any node's proxy ─┬─ server ─ pages ─┬─ tables ─ worker
//!                              '─ oracle ───────────'                  '─ outside
//! ```
//!
//! A visit asserts nothing. It records its responses, and runs again on one plain machine after the
//! run. `checker::site` compares the two.

mod browser;
mod claims;
mod oracle;
mod outside;
mod pages;
mod payments;
mod releases;
mod reminders;
mod server;
mod tables;
mod visitors;
mod visits;

use std::path::{Path, PathBuf};

use anyhow::Result;

pub(crate) use outside::effects;
pub(crate) use pages::SHOWS;
pub(crate) use releases::{Flaw, Release, mismatches};
pub(crate) use server::FROM_REPLICA;
pub(crate) use tables::JOBS;
pub(crate) use visitors::{Visitors, await_deploy};

/// The variable that names the directory of `outside`.
pub(crate) const OUTSIDE: &str = "OUTSIDE";

/// The project's files before `litefs init`. In the image, `app` is the suite's executable.
pub(crate) const PROJECT: [(&str, &str); 3] = [
    // So `init` takes it for a program that can have the library of `sqlite-preload`.
    ("requirements.txt", ""),
    (
        "Dockerfile",
        "FROM debian\nWORKDIR /app\nEXPOSE 3000\nCMD [\"app\", \"site\", \"serve\"]\n",
    ),
    (
        "Procfile",
        "release: app site migrate\nworker: app site work\n",
    ),
];

/// The facts that `litefs init` would read from the source of a known framework.
pub(crate) const INIT_FLAGS: [&str; 4] = [
    "--database=/app/site-wal.db",
    "--database=/app/jobs.db",
    "--database=/app/pictures.db",
    "--files=/app/up",
];

/// The processes of the application. They keep their data in the working directory.
#[derive(Debug, Clone, Copy, clap::Subcommand)]
pub(crate) enum Process {
    Migrate,
    Work,
    Serve {
        #[arg(default_value_t = super::PROGRAM_PORT)]
        port: u16,
    },
}

impl Process {
    pub(crate) fn run(self) -> Result<()> {
        match self {
            Process::Migrate => tables::migrate().and_then(|()| releases::OWN.migrate()),
            Process::Work => tables::work(),
            Process::Serve { .. } if releases::OWN.flaw == Some(Flaw::Crashes) => {
                anyhow::bail!("this release crashes")
            }
            Process::Serve { port } => server::serve(port),
        }
    }
}

/// Returns the directory of `outside`, for the directory of a run or of its oracle.
pub(crate) fn outside_dir(dir: &Path) -> PathBuf {
    dir.join("outside")
}
