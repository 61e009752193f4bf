//! Takes the volumes that a project declares as its *places*: litefs replicates them whole, at
//! their own paths. The program keeps its paths and variables.
//!
//! The places are remembered, because fly.toml no longer has the path afterwards. A project that was
//! set up without places never gets any: its data has other names in the mount.

use std::path::Path;

use super::deploy::COMPOSE_FILE;
use super::paths::{mount_name, whole};
use super::volumes::{self, Declared, Kind};
use super::{DATA_DIR, MOUNT};
use crate::args::Target;
use crate::plan::{Fact, Reasons};
use crate::read::Inputs;
use crate::read::mounts::Mount;
use crate::{memory, quote};

/// Each line has a place. It may go on with a target and its volume, all between tabs.
const REMEMBERED: &str = "places";
/// A node needs these while its mount is not there.
const NEEDED_DIRS: &str =
    "/bin /dev /etc /lib /proc /run /sbin /sys /tmp /usr/bin /usr/lib /usr/local/bin /var/run";
const HOLDER: &str = "node-with-the-volumes";

#[derive(Debug, Default)]
pub(crate) struct Places {
    pub(crate) paths: Vec<String>,
    pub(crate) adopted: Vec<Adopted>,
    /// The node of Compose that has those volumes. Another order of the regions must not move them.
    pub(crate) holder: Option<String>,
    /// The files and read-only directories that each node of Compose mounts as the service did.
    pub(crate) mounts: Vec<Mount>,
    /// The patterns of `files.except`.
    pub(crate) local: Vec<String>,
}

/// A volume that may have the data of a place.
#[derive(Debug)]
pub(crate) struct Adopted {
    pub(crate) place: String,
    /// Its name, or its path on the host.
    pub(crate) source: String,
    /// Where the first node has it now.
    pub(crate) dir: String,
}

impl Places {
    pub(crate) fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    pub(crate) fn has(&self, path: &Path) -> bool {
        self.paths.iter().any(|place| path.starts_with(place))
    }
}

pub(super) fn find(inputs: &Inputs<'_>, regions: &[String], reasons: &mut Reasons) -> Places {
    let mut lines = Vec::from_iter(inputs.list(REMEMBERED).into_iter().map(|it| it.value));
    let named = Vec::from_iter(inputs.list("volume").into_iter().map(|it| it.value));
    let named = Vec::from_iter(named.iter().map(|it| it.trim_end_matches('/')));
    if lines.is_empty() && !may_begin(inputs, &named, reasons) {
        return Places::default();
    }
    let own_file = if inputs.target == Target::Fly {
        "fly.toml"
    } else {
        COMPOSE_FILE
    };
    let mut declared = volumes::declared(inputs);
    declared.retain(|it| !is_litefs(&it.path) && !inputs.memory.digests.contains_key(own_file));
    let place_of = |line: &String| line.split('\t').next().unwrap_or_default().to_owned();
    let mut paths = Vec::from_iter(lines.iter().map(place_of));
    paths.extend(
        named
            .iter()
            .filter(|it| **it != "none")
            .map(|it| (*it).to_owned()),
    );
    if paths.is_empty() {
        paths.extend(declared.iter().map(|it| it.path.clone()));
        if declared.iter().any(|it| it.kind != Kind::State) {
            ask(&declared, reasons);
            return Places {
                paths,
                ..Places::default()
            };
        }
    }
    let mut places = Places::default();
    for path in paths {
        if places.paths.contains(&path) {
            continue;
        }
        let own = declared.iter().find(|it| it.path == path);
        if let Some(own) = own.filter(|it| it.kind == Kind::WithCode) {
            let problem = format!("{} mounts source code at {path}", own.file);
            reasons.lack(
                "volume",
                format!("{problem}: give the state a directory of its own"),
            );
        }
        let source = own.and_then(|it| it.source.as_ref());
        let of_target = format!("{path}\t{}\t", inputs.target.name());
        let line = source.map_or(path.clone(), |source| format!("{of_target}{source}"));
        if !lines
            .iter()
            .any(|it| it.starts_with(&line) && place_of(it) == path)
        {
            lines.push(line);
        }
        let source = lines.iter().find_map(|it| it.strip_prefix(&of_target));
        add(inputs, &mut places, path, source, reasons);
    }
    for other in declared
        .iter()
        .filter(|it| !places.paths.contains(&it.path))
    {
        let path = &other.path;
        reasons.warn(format!(
            "{path} is not replicated, and each new container begins without its files."
        ));
    }
    if !places.is_empty() {
        let first = declared
            .first()
            .map(|it| format!("the volume in {}", it.file));
        let reason = inputs.flag(REMEMBERED).map(|it| it.reason).or(first);
        let reason = reason
            .filter(|_| named.is_empty())
            .unwrap_or_else(|| "--volume".to_owned());
        let how = "it is replicated whole, and the program keeps its paths";
        reasons.say(
            "state",
            places.paths.join(", "),
            &format!("{reason}; {how}"),
        );
        reasons
            .kept
            .push((REMEMBERED, Fact::new(lines.join("\n"), reason)));
    }
    places.mounts = volumes::check(inputs, &places, reasons);
    if inputs.target == Target::Compose && !places.adopted.is_empty() {
        places.holder = holder(inputs, regions, reasons);
    }
    places
}

fn holder(inputs: &Inputs<'_>, regions: &[String], reasons: &mut Reasons) -> Option<String> {
    let first = || Some(Fact::new(regions.first()?.clone(), "the first region"));
    let fact = inputs.flag(HOLDER).or_else(first)?;
    let node = fact.value.clone();
    reasons.kept.push((HOLDER, fact));
    // Nodes that are all empty would begin a cluster without it.
    if !regions.iter().take(3).any(|own| *own == node) {
        reasons.lack(
            "regions",
            format!("{node} has the former volume: keep it among the first three of --regions"),
        );
    }
    Some(node)
}

fn ask(declared: &[Declared], reasons: &mut Reasons) {
    let paths = Vec::from_iter(declared.iter().map(|it| it.path.as_str())).join(", ");
    let plain = declared.iter().filter(|it| it.kind != Kind::WithCode);
    let flags = Vec::from_iter(plain.map(|it| format!("--volume {}", quote::shell(&it.path))));
    let remedy = match &flags[..] {
        [] => "That is source code. Give the state a volume of its own".to_owned(),
        _ => format!(
            "Name those that hold the program's state, as in `{}`",
            flags.join(" ")
        ),
    };
    let file = &declared[0].file;
    reasons.lack(
        "volume",
        format!("{file} mounts {paths}. {remedy}, or give `--volume none`"),
    );
}

fn is_litefs(path: &str) -> bool {
    [DATA_DIR, MOUNT]
        .iter()
        .any(|own| Path::new(path).starts_with(own))
}

/// Returns whether a project without places may get some.
fn may_begin(inputs: &Inputs<'_>, named: &[&str], reasons: &mut Reasons) -> bool {
    let why_not = match &inputs.config {
        Some(own) => format!("{} is yours: write `places` there", own.path),
        None if !inputs.earlier()["places"].is_null() && inputs.memory.digests.is_empty() => {
            let remedy = format!(
                "litefs.yml has places, and {} lacks them: restore that file",
                memory::PATH
            );
            reasons.lack("volume", remedy);
            return false;
        }
        None if inputs.is_set_up() => {
            "the data of this project has other names: give --files".to_owned()
        }
        None if !inputs.target.has_image() => "a machine has no volume: give --files".to_owned(),
        None => return !named.contains(&"none"),
    };
    if named.iter().any(|it| *it != "none") {
        reasons.lack("volume", why_not);
    }
    false
}

fn add(
    inputs: &Inputs<'_>,
    places: &mut Places,
    path: String,
    source: Option<&str>,
    reasons: &mut Reasons,
) {
    let has = |inner: &Path| inner.starts_with(&path);
    let has_code = has(&whole(inputs, "")) && !inputs.sources.is_empty();
    let mut needed = NEEDED_DIRS.split(' ').chain([DATA_DIR, MOUNT]);
    let is_system = needed.any(|it| has(it.as_ref()));
    if !path.starts_with('/')
        || path.contains(['$', '\t'])
        || has_code
        || is_system
        || is_litefs(&path)
    {
        let problem = format!("{path} has the program or the machine's files, or is no plain path");
        reasons.lack(
            "volume",
            format!("{problem}: give the state another directory, choose among the volumes with --volume, or give `--volume none`"),
        );
    }
    match source {
        Some(source) => places.adopted.push(Adopted {
            place: path.clone(),
            source: source.to_owned(),
            dir: match places.adopted.len() {
                0 => DATA_DIR.to_owned(),
                count => format!("{DATA_DIR}-{}", count + 1),
            },
        }),
        None => reasons.warn_of_first_deploy(&format!(
            "{path} starts empty. If you have data, see \"Bring a volume in\" in the manual. Its \
             databases get names like {}/app.db.",
            mount_name(&path)
        )),
    }
    places.paths.push(path);
}
