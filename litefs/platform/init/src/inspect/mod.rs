//! Finds out what the project runs. A fact comes from a flag, or from the first file that has it.

pub(crate) mod backup;
pub(crate) mod database;
pub(crate) mod deploy;
mod durability;
pub(crate) mod forwarding;
mod litestream;
pub(crate) mod paths;
mod placement;
mod places;
mod ports;
mod program;
mod queues;
mod sleep;
mod volumes;
pub(crate) mod workers;

use crate::args::Target;
use crate::plan::{Fact, Line, Reasons};
use crate::quote;
use crate::read::{Inputs, words};
pub(crate) use database::Databases;
pub(crate) use placement::{Placement, UNKNOWN};
pub(crate) use places::Places;
pub(crate) use ports::{ANY_PORT, Ports};
pub(crate) use program::{Program, migrates};
pub(crate) use sleep::Sleep;

/// Where a litefs.yml of init keeps its mount, and where its data.
pub(crate) const MOUNT: &str = "/litefs";
pub(crate) const DATA_DIR: &str = "/var/lib/litefs";

/// The project, as far as its deployment depends on it.
#[derive(Debug)]
pub(crate) struct App {
    pub(crate) name: String,
    /// Empty if the platform chooses.
    pub(crate) regions: Vec<String>,
    /// Nothing if the project's own litefs.yml starts the program.
    pub(crate) program: Option<Program>,
    /// Nothing without `program`.
    pub(crate) deploy: Option<deploy::Deploy>,
    pub(crate) ports: Ports,
    pub(crate) places: Places,
    pub(crate) databases: Databases,
    pub(crate) file_dirs: Vec<paths::Dir>,
    /// Variables that the program needs in addition.
    pub(crate) env: Vec<(String, String)>,
    pub(crate) placement: Placement,
    pub(crate) safety: Safety,
    pub(crate) dirs: Dirs,
}

/// `fuse.dir` and `data.dir`.
#[derive(Debug)]
pub(crate) struct Dirs {
    pub(crate) mount: String,
    pub(crate) data: String,
}

impl App {
    /// Returns where each node has its volume.
    pub(crate) fn volume_dir(&self) -> &str {
        let first = self.places.adopted.first();
        first.map_or(&self.dirs.data, |it| &it.dir)
    }
}

/// What keeps commits from being lost. Each is nothing if litefs.yml keeps what it has.
#[derive(Debug)]
pub(crate) struct Safety {
    pub(crate) durability: Option<String>,
    /// The whole section.
    pub(crate) backup: Option<String>,
}

/// The result is incomplete if `reasons` has a gap.
pub(crate) fn app(inputs: &Inputs<'_>, reasons: &mut Reasons) -> App {
    let name = reasons.settle("name", name(inputs));
    let regions = regions(inputs, reasons);
    check_image(inputs, reasons);
    inputs.framework.show(reasons);
    let program = match &inputs.config {
        Some(own) => {
            program::keep_own(inputs, own, reasons);
            None
        }
        None => program::find(inputs, reasons),
    };
    program
        .iter()
        .for_each(|it| queues::check(inputs, it, reasons));
    let ports = ports::find(inputs, program.as_ref(), reasons);
    let mut places = places::find(inputs, &regions, reasons);
    let file_dirs = paths::find(inputs, &places, reasons);
    let databases = database::find(inputs, program.as_ref(), (&places, &file_dirs), reasons);
    let imports = reasons
        .first_deploy
        .iter()
        .any(|it| it.contains("litefs import"));
    if imports && program.as_ref().is_some_and(|it| it.migration.is_some()) {
        reasons.warn_of_first_deploy("after an import, run `litefs deploy` to migrate that data.");
    }
    places.local = paths::local(inputs, &places, &file_dirs, reasons);
    paths::warn_of_the_rest(inputs, &file_dirs, &databases, &places, reasons);
    let mut placement = placement::find(inputs, program.as_ref(), reasons);
    let durability = durability::choose(inputs, &regions, reasons);
    if inputs
        .config
        .as_ref()
        .is_none_or(crate::read::config::OwnConfig::needs_election)
    {
        let price =
            "others stand by. A commit is on two disks; two voters lost at once stop writes";
        reasons.say("voters", "three near nodes", price);
    }
    if let Some(program) = &program {
        litestream::check(
            inputs,
            program,
            placement.is_primary_only,
            &databases,
            reasons,
        );
    }
    // Fly and Kubernetes get three machines in any case. The files have a database of their own.
    let has_three = regions.len() >= 3 || matches!(inputs.target, Target::Fly | Target::Kubernetes);
    let is_async =
        |line: &Line| line.topic == "durability" && line.value.as_deref() == Some("async");
    let count = (databases.names.len() + places.paths.len()).max(1)
        + usize::from(!file_dirs.is_empty() || !places.is_empty());
    let count = (has_three && !reasons.lines.iter().any(is_async)).then_some(count);
    let backup = backup::choose(inputs, &name, count, reasons);
    placement.sleep = sleep::choose(inputs, program.as_ref(), ports, reasons);
    let mut env = databases.env.clone();
    let mut deploy = None;
    if let (Some(program), Some(ports)) = (&program, ports) {
        let mut more = program::variables(inputs, program, ports.program, reasons);
        more.retain(|(name, _)| env.iter().all(|it| it.0 != *name));
        env.extend(more);
        deploy = Some(deploy::find(inputs, program, ports.program, reasons));
    }
    App {
        name,
        regions,
        program,
        deploy,
        ports: ports.unwrap_or_default(),
        databases,
        file_dirs,
        env,
        placement,
        safety: Safety { durability, backup },
        dirs: Dirs {
            mount: own_value(inputs, "fuse", "dir").unwrap_or_else(|| MOUNT.to_owned()),
            data: data_dir(inputs, &places),
        },
        places,
    }
}

/// Returns a key of the project's own litefs.yml, with the program's variables filled in.
pub(crate) fn own_value(inputs: &Inputs<'_>, section: &str, key: &str) -> Option<String> {
    let variables = inputs.variables().into_iter();
    let env: Vec<_> = variables.map(|it| (it.name, it.value)).collect();
    let value = inputs.config.as_ref()?.get(section, key)?;
    Some(words::expand(&value, &env))
}

fn data_dir(inputs: &Inputs<'_>, places: &Places) -> String {
    if let Some(first) = places.adopted.first() {
        return format!("{}/.litefs", first.dir);
    }
    if inputs.config.is_some() {
        return own_value(inputs, "data", "dir").unwrap_or_else(|| DATA_DIR.to_owned());
    }
    match inputs.fly.as_ref().and_then(|fly| fly.volume()) {
        Some(volume) if volume != DATA_DIR => format!("{volume}/litefs"),
        _ => DATA_DIR.to_owned(),
    }
}

fn name(inputs: &Inputs<'_>) -> Fact {
    let of_fly = || {
        Some(Fact::new(
            inputs.fly.as_ref()?.string(&["app"])?,
            "fly.toml",
        ))
    };
    inputs.flag("name").or_else(of_fly).unwrap_or_else(|| {
        // A clone in another directory must keep the names of the volumes.
        let name = quote::dns_label(&inputs.project.dir_name());
        Fact::moved(name, "the project's directory; see --name")
    })
}

fn regions(inputs: &Inputs<'_>, reasons: &mut Reasons) -> Vec<String> {
    let of_fly = inputs.fly.as_ref();
    let primary = of_fly.and_then(|fly| fly.string(&["primary_region"]));
    let nodes = |reason| Fact::new("node1\nnode2\nnode3".to_owned(), reason);
    let fact = match (inputs.target, inputs.flag("regions"), primary) {
        (Target::Kubernetes, flag, _) => {
            reasons.say("nodes", 3, "a majority survives the loss of one");
            if flag.is_some() {
                reasons.warn("--regions has no effect: the pods spread over the cluster's zones.");
            }
            return Vec::new();
        }
        (_, Some(flag), _) => flag,
        (Target::Fly, _, Some(region)) => {
            Fact::new(region, "primary_region in fly.toml; see --regions")
        }
        (Target::Fly, _, None) => {
            let reason = "Fly chooses one for three Machines; see --regions";
            reasons.say("regions", "the nearest", reason);
            return Vec::new();
        }
        (Target::Compose, ..) => nodes("three services survive the loss of one; see --regions"),
        (Target::Systemd, ..) => {
            reasons.warn(
                "The nodes wait for machines named node1, node2 and node3. If yours have other \
                 host names, give them with --regions.",
            );
            nodes("assumed; name your machines with --regions")
        }
    };
    let mut regions: Vec<String> = Vec::new();
    for region in fact.value.lines() {
        if !regions.iter().any(|known| known == region) {
            regions.push(region.to_owned());
        }
    }
    reasons.say("regions", regions.join(", "), &fact.reason);
    if regions.len() < 3 && inputs.target != Target::Fly {
        reasons.warn("With fewer than three nodes, writes stop whenever a node is down.");
    }
    regions
}

/// Notes a gap unless the target builds a stage of a Dockerfile.
fn check_image(inputs: &Inputs<'_>, reasons: &mut Reasons) {
    let of_fly = |key| inputs.fly.as_ref()?.string(&["build", key]);
    let remedy = match (&inputs.dockerfile, inputs.stage()) {
        _ if !inputs.target.has_image() => return,
        _ if of_fly("image").or(of_fly("builder")).is_some() => {
            "litefs needs a Dockerfile: remove `image` and `builder` from [build] in fly.toml"
        }
        (None, _) => {
            "none was found: write one, name it with --dockerfile, or use --target systemd"
        }
        (Some(file), None) => {
            return reasons.say("dockerfile", &file.path, "litefs joins its last stage");
        }
        (Some(file), Some(stage)) => {
            reasons.say("dockerfile", &file.path, "litefs joins the stage below");
            let is_last = |block: &String| !block.contains("\nFROM ");
            if file.has_later_stages
                && file.block.as_ref().is_some_and(is_last)
                && inputs.flag("stage").is_none()
            {
                let problem = format!(
                    "{} names {}, and litefs is in the last stage",
                    stage.reason, stage.value
                );
                return reasons.lack(
                    "stage",
                    format!("{problem}: name the right one with --stage"),
                );
            }
            if stage.value.eq_ignore_ascii_case(&file.stage.name) {
                return drop(reasons.settle("stage", stage));
            }
            let Fact { value, reason, .. } = stage;
            let problem = format!(
                "{reason} names the stage {value}, which {} lacks",
                file.path
            );
            return reasons.lack("stage", format!("{problem}: name it with --stage"));
        }
    };
    reasons.lack("dockerfile", remedy);
}
