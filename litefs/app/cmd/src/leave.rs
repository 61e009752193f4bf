//! `litefs leave`: gives the volumes of a stopped node plain files again.

use std::path::PathBuf;

use litefs_adoption::Left;

/// Write plain databases and files to this node's volumes, to go on without litefs.
///
/// First make this node the primary, remove all other nodes from the cluster, and stop it. The node
/// does not start afterwards. Nothing is deleted.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Bring the originals back instead, as they were before litefs.
    #[arg(long)]
    as_before: bool,
    /// Config file to use instead of searching for one.
    #[arg(long, value_name = "PATH")]
    config: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    let config = litefs_config::load_for_command(args.config.as_deref())?;
    let way = match args.as_before {
        true => Left::AsBefore,
        false => Left::AsNow,
    };
    litefs_adoption::leave(&config, way, &|percent| {
        eprintln!("litefs: {percent}% copied")
    })?;
    for volume in &config.data.volumes {
        let place = config.fuse.places.iter().find(|it| it.name == volume.name);
        let path = place.map_or(&volume.name, |it| &it.path).display();
        println!(
            "{} has plain files. Mount it at {path}.",
            volume.dir.display()
        );
    }
    println!(
        "Remove {} once you need it no more.",
        config.data.dir.display()
    );
    Ok(0)
}
