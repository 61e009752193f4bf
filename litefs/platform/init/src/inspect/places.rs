//! Takes the volumes that a project declares as its *places*: litefs replicates them whole, at their
//! own paths. No path or variable of such a project is guessed or changed.
//!
//! The places are remembered, because fly.toml no longer has the path afterwards. A project that was
//! set up without places never gets any: its data has other names in the mount.

use std::path::Path;

use super::deploy::COMPOSE_FILE;
use super::uploads::{SYSTEM_DIRS, mount_name, whole};
use super::{DATA_DIR, MOUNT};
use crate::args::Target;
use crate::plan::{Fact, Reasons};
use crate::read::config::HEADER;
use crate::read::mounts::{self, Mount};
use crate::read::source::Location;
use crate::read::{Inputs, kamal};
use crate::{memory, quote};

/// Each line has a place. It may go on with a target and its volume, all between tabs.
const REMEMBERED: &str = "places";
const HOLDER: &str = "node-with-the-volumes";

#[derive(Debug, Default)]
pub(crate) struct Places {
    pub(crate) paths: Vec<String>,
    pub(crate) adopted: Vec<Adopted>,
    /// The node of Compose that has those volumes. Another order of the regions must not move them.
    pub(crate) holder: Option<String>,
    /// The files and read-only directories that each node of Compose mounts as the service did.
    pub(crate) mounts: Vec<Mount>,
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

/// A volume in one of the project's files. It has no source if its data is out of reach.
struct Declared {
    path: String,
    source: Option<String>,
    file: String,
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
    let mut declared = declared(inputs);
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
        if paths.len() > 1 {
            let flags = paths
                .iter()
                .map(|it| format!("--volume {}", quote::shell(it)));
            let flags = Vec::from_iter(flags).join(" ");
            let remedy = format!("name those that hold the program's state, as in `{flags}`");
            reasons.lack(
                "volume",
                format!("{} has several: {remedy}", declared[0].file),
            );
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
        check_services(inputs, &mut places, reasons);
    }
    if inputs.target == Target::Compose && !places.adopted.is_empty() {
        let first = regions
            .first()
            .map(|it| Fact::new(it.clone(), "the first region"));
        reasons
            .kept
            .extend(inputs.flag(HOLDER).or(first).map(|it| (HOLDER, it)));
        places.holder = (inputs.flag(HOLDER).map(|it| it.value)).or(regions.first().cloned());
        // Nodes that are all empty would begin a cluster without it.
        if let Some(node) = places
            .holder
            .as_ref()
            .filter(|it| !regions.iter().take(3).any(|own| own == *it))
        {
            reasons.lack(
                "regions",
                format!("{node} has the former volume: keep it among the first three of --regions"),
            );
        }
    }
    places
}

fn is_litefs(path: &str) -> bool {
    [DATA_DIR, MOUNT]
        .iter()
        .any(|own| Path::new(path).starts_with(own))
}

/// Returns whether a project without places may get some.
fn may_begin(inputs: &Inputs<'_>, named: &[&str], reasons: &mut Reasons) -> bool {
    let is_set_up = inputs.memory.digests.contains_key("litefs.yml")
        || (inputs.project.text("litefs.yml")).is_some_and(|text| text.starts_with(HEADER));
    let why_not = match &inputs.config {
        Some(own) => format!("{} is yours: write `places` there", own.path),
        None if !inputs.earlier()["places"].is_null() => {
            let remedy = format!(
                "litefs.yml has places, and {} lacks them: restore that file",
                memory::PATH
            );
            reasons.lack("volume", remedy);
            return false;
        }
        None if is_set_up => "the data of this project has other names: give --files".to_owned(),
        None if !inputs.target.has_image() => "a machine has no volume: give --files".to_owned(),
        None => return !named.contains(&"none"),
    };
    if named.iter().any(|it| *it != "none") {
        reasons.lack("volume", why_not);
    }
    false
}

/// Returns the volumes of the first file that has some.
fn declared(inputs: &Inputs<'_>) -> Vec<Declared> {
    let one = |path: &str, source, file: &str| Declared {
        path: path.trim_end_matches('/').to_owned(),
        source,
        file: file.to_owned(),
    };
    let of_fly = inputs
        .fly
        .as_ref()
        .and_then(crate::read::fly::FlyToml::volume);
    let mut all = Vec::from_iter(of_fly.map(|it| one(&it, Some("the volume".into()), "fly.toml")));
    if let Some(service) = &inputs.service {
        let own = mounts::of(&service.keys)
            .into_iter()
            .filter(|it| kind(inputs, it) == Kind::State);
        let source = |it: &Mount| mounts::whole_source(inputs.project, service, &it.source);
        all.extend(own.map(|it| one(&it.target, Some(source(&it)), &service.path)));
    }
    let of_kamal = inputs.kamal.iter().flat_map(kamal::Kamal::mounts);
    let of_kamal = of_kamal.filter(|it| kind(inputs, it) == Kind::State);
    all.extend(of_kamal.map(|it| one(&it.target, None, kamal::PATH)));
    if let Some(file) = inputs.dockerfile.as_ref().filter(|_| all.is_empty()) {
        let paths = file.stage.volumes.iter().map(|it| whole(inputs, it));
        let paths = paths.filter(|it| !SYSTEM_DIRS.split(' ').any(|dir| it == Path::new(dir)));
        all.extend(paths.map(|it| one(&it.to_string_lossy(), None, &file.path)));
    }
    all
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    State,
    /// It brings the project's source into a container, for development.
    Code,
    /// The program only reads it, or it is no directory.
    Fixed,
}

fn kind(inputs: &Inputs<'_>, mount: &Mount) -> Kind {
    let source = Some(&mount.source).filter(|it| mounts::is_of_host(it));
    let dir = source.and_then(|it| {
        crate::project::inside(it.trim_start_matches('.').trim_start_matches('/'))
            .filter(|_| it.starts_with('.'))
    });
    let mut code = inputs.sources.iter().filter(|it| !it.path.ends_with("ini"));
    let is_file = |source: &String| match inputs.project.dir.join(source).metadata() {
        Ok(found) => !found.is_dir(),
        Err(_) => Path::new(&mount.target).extension().is_some(),
    };
    if dir.is_some_and(|dir| dir.is_empty() || code.any(|it| Path::new(&it.path).starts_with(dir)))
        || mount.target.ends_with("/node_modules")
    {
        Kind::Code
    } else if mount.is_read_only || source.is_some_and(is_file) {
        Kind::Fixed
    } else {
        Kind::State
    }
}

fn add(
    inputs: &Inputs<'_>,
    places: &mut Places,
    path: String,
    source: Option<&str>,
    reasons: &mut Reasons,
) {
    let has = |inner: &Path| inner.starts_with(&path);
    let has_code = inputs
        .sources
        .iter()
        .any(|it| has(&whole(inputs, &it.path)));
    let is_system = SYSTEM_DIRS
        .split(' ')
        .chain([DATA_DIR, MOUNT])
        .any(|it| has(it.as_ref()));
    if !path.starts_with('/')
        || path.contains(['$', '\t'])
        || has_code
        || is_system
        || is_litefs(&path)
    {
        let problem = format!("{path} has the program or the machine's files, or is no plain path");
        reasons.lack(
            "volume",
            format!("{problem}: name the state's directory with --volume, or give `--volume none`"),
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

/// Takes the service's other mounts. No container but a node can reach a place.
fn check_services(inputs: &Inputs<'_>, places: &mut Places, reasons: &mut Reasons) {
    let Some(service) = &inputs.service else {
        return;
    };
    let (own, file) = (mounts::of(&service.keys), &service.path);
    for name in &service.others {
        let keys = &service.file["services"][name];
        let is_place = |theirs: &Mount| {
            (own.iter()).any(|it| it.source == theirs.source && places.paths.contains(&it.target))
        };
        if let Some(shared) = mounts::of(keys)
            .iter()
            .find(|it| is_place(it) && keys["profiles"].is_null())
        {
            let problem = format!(
                "the service {name} mounts {} too, which gets no new data",
                shared.source
            );
            reasons.lack("volume", format!("{problem}. Take that mount out of {file}. --worker runs a program beside the data"));
        }
    }
    for mount in own.into_iter().filter(|it| kind(inputs, it) == Kind::Fixed) {
        let target = &mount.target;
        if places.has(target.as_ref()) {
            reasons.lack(
                "volume",
                format!(
                    "the replicated directory would hide {target}: mount that elsewhere in {file}"
                ),
            );
        } else if !mount.is_read_only && Location::recognise(target).is_some() {
            reasons.lack(
                "volume",
                format!("{target} is a database, and a single file: mount its directory in {file}"),
            );
        }
        let source = mounts::whole_source(inputs.project, service, &mount.source);
        places.mounts.push(Mount { source, ..mount });
    }
}
