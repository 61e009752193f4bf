//! `litefs secret`: makes the cluster's secret, and shows the authority that it stands for.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};

use litefs_security::{Authority, Secrets, create_secret_file, random_text, read_text};

/// Make the secret by which the nodes of a cluster know each other.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Make a secret. Every node of a cluster needs the same.
    New {
        /// New file that only its owner can read; without it the secret is printed.
        file: Option<PathBuf>,
    },
    /// Print the public certificates by which clients recognise the nodes.
    Authority {
        /// File with the secrets, such as litefs.secret.
        file: PathBuf,
    },
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    let named = |file: &Path| format!("secret file {}", file.display());
    match &args.command {
        Command::New { file: None } => println!("{}", random_text()?),
        Command::New { file: Some(file) } => create(file).with_context(|| named(file))?,
        Command::Authority { file } => {
            print!("{}", authorities(file).with_context(|| named(file))?)
        }
    }
    Ok(0)
}

pub(super) fn create(path: &Path) -> anyhow::Result<()> {
    match create_secret_file(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            bail!(
                "it exists, and is left as it is: docs/operate/security.md says how to change a secret"
            )
        }
        created => Ok(created?),
    }
}

fn authorities(path: &Path) -> anyhow::Result<String> {
    let authorities = Secrets::parse(&read_text(path)?)?.authorities()?;
    Ok(authorities.iter().map(Authority::to_pem).collect())
}
