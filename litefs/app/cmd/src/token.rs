//! `litefs token`: makes tokens for people and programs on other machines.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use litefs_security::{Role, Token, Tokens, random_text, read_text};

/// Make tokens with which other machines call the API.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Print a new token, and add its hash to a file. Delete its line there to revoke it.
    New {
        /// Name of the token in the nodes' logs.
        #[arg(value_parser = Token::parse_name)]
        name: String,
        /// What the token allows.
        role: Role,
        /// File of tokens, as in `security.tokens-file`; made if it is missing.
        file: PathBuf,
    },
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    let Command::New { name, role, file } = &args.command;
    let text = format!("litefs_{}", random_text()?);
    append(file, &Token::new(name, *role, &text))
        .with_context(|| format!("tokens file {}", file.display()))?;
    println!("{text}");
    Ok(0)
}

fn append(path: &Path, token: &Token) -> anyhow::Result<()> {
    let mut file = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    let text = read_text(path)?;
    ensure!(
        !Tokens::parse(&text)?.names().contains(&token.name.as_str()),
        "it has a token named {}: delete that line, or choose another name",
        token.name
    );
    let gap = if text.is_empty() || text.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    file.write_all(format!("{gap}{token}\n").as_bytes())?;
    Ok(file.sync_all()?)
}
