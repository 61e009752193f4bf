//! `litefs version`.

/// Print the version.
#[derive(Debug, clap::Args)]
pub(super) struct Args {}

pub(super) fn run(_: &Args) -> anyhow::Result<i32> {
    println!("litefs {}", crate::base::version::text());
    Ok(0)
}
