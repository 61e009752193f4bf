//! Finds the volumes that a project declares, and what keeps litefs from taking one over.

use std::path::Path;

use super::Places;
use super::paths::{SYSTEM_DIRS, whole};
use crate::plan::Reasons;
use crate::project::inside;
use crate::read::fly::FlyToml;
use crate::read::location::Location;
use crate::read::mounts::{self, Mount};
use crate::read::{Inputs, kamal};

/// A volume in one of the project's files.
pub(super) struct Declared {
    pub(super) path: String,
    /// Nothing if its data is out of reach.
    pub(super) source: Option<String>,
    pub(super) file: String,
    pub(super) kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    State,
    /// A directory of the project, which has files and no database.
    Unknown,
    /// A directory of the project with source code. An adoption would move that.
    WithCode,
    /// The whole project or its packages, for development.
    Project,
    /// The program only reads it, or it is no directory.
    Fixed,
}

/// Returns the volumes of the first file that has some.
pub(super) fn declared(inputs: &Inputs<'_>) -> Vec<Declared> {
    let one = |path: &str, source, file: &str, kind| Declared {
        path: path.trim_end_matches('/').to_owned(),
        source,
        file: file.to_owned(),
        kind,
    };
    let of_fly = inputs.fly.as_ref().and_then(FlyToml::volume);
    let of_fly = of_fly.map(|it| one(&it, Some("the volume".into()), "fly.toml", Kind::State));
    let mut all = Vec::from_iter(of_fly);
    if let Some(web) = &inputs.service {
        for mount in [web]
            .into_iter()
            .chain(&web.siblings)
            .flat_map(|it| mounts::of(&it.keys))
        {
            let source = mounts::whole_source(inputs.project, web, &mount.source);
            if all.iter().all(|it| it.path != mount.target) {
                all.push(one(
                    &mount.target,
                    Some(source),
                    &web.path,
                    kind(inputs, &mount),
                ));
            }
        }
    }
    let of_kamal = inputs.kamal.iter().flat_map(kamal::Kamal::mounts);
    all.extend(of_kamal.map(|it| one(&it.target, None, kamal::PATH, kind(inputs, &it))));
    all.retain(|it| !matches!(it.kind, Kind::Project | Kind::Fixed));
    if let Some(file) = inputs.dockerfile.as_ref().filter(|_| all.is_empty()) {
        let paths = file.stage.volumes.iter().map(|it| whole(inputs, it));
        let paths = paths.filter(|it| !SYSTEM_DIRS.split(' ').any(|dir| it == Path::new(dir)));
        all.extend(paths.map(|it| one(&it.to_string_lossy(), None, &file.path, Kind::State)));
    }
    all
}

fn kind(inputs: &Inputs<'_>, mount: &Mount) -> Kind {
    let (project, path) = (inputs.project, mounts::host_path(&mount.source));
    let is_file = |path: &String| match project.dir.join(path).metadata() {
        Ok(found) => !found.is_dir(),
        Err(_) => Path::new(&mount.target).extension().is_some(),
    };
    let mut code = inputs.sources.iter().filter(|it| !it.ends_with("ini"));
    match path.as_deref().and_then(inside) {
        Some("") => Kind::Project,
        _ if mount.target.ends_with("/node_modules") => Kind::Project,
        _ if path.as_ref().is_some_and(is_file) => Kind::Fixed,
        Some(dir) if code.any(|it| Path::new(it).starts_with(dir)) => match mount.is_read_only {
            true => Kind::Project,
            false => Kind::WithCode,
        },
        _ if mount.is_read_only => Kind::Fixed,
        Some(dir)
            if project.databases_below(dir).is_empty() && !project.files_below(dir).is_empty() =>
        {
            Kind::Unknown
        }
        _ => Kind::State,
    }
}

/// Stops where something beside the nodes uses a place, or where a database is mounted alone.
/// Returns the mounts that stay.
pub(super) fn check(inputs: &Inputs<'_>, places: &Places, reasons: &mut Reasons) -> Vec<Mount> {
    if let Some(group) = inputs
        .fly
        .as_ref()
        .and_then(FlyToml::other_group_with_volume)
        && !places.is_empty()
    {
        let problem = format!("the group {group} in fly.toml mounts the volume too");
        reasons.lack(
            "volume",
            format!("{problem}: take it out of that mount's `processes`"),
        );
    }
    let Some(service) = &inputs.service else {
        return Vec::new();
    };
    let (own, file) = (mounts::of(&service.keys), &service.path);
    let place_of =
        |it: &Mount| mounts::host_path(&it.source).unwrap_or_else(|| format!("\0{}", it.source));
    let taken = Vec::from_iter(
        own.iter()
            .filter(|it| places.paths.contains(&it.target))
            .map(place_of),
    );
    for name in &service.others {
        let keys = &service.file["services"][name];
        let is_place = |it: &&Mount| {
            taken
                .iter()
                .any(|dir| Path::new(&place_of(it)).starts_with(dir))
        };
        if let Some(shared) = mounts::of(keys).iter().find(is_place)
            && keys["profiles"].is_null()
        {
            let problem = format!("the service {name} mounts {} too", shared.source);
            let remedy =
                format!("Take that mount out of {file}. --worker runs a program beside the data");
            reasons.lack(
                "volume",
                format!("{problem}, which gets no new data. {remedy}"),
            );
        }
    }
    let mut fixed = Vec::new();
    for mount in own.into_iter().filter(|it| kind(inputs, it) == Kind::Fixed) {
        let target = &mount.target;
        if places.has(target.as_ref()) {
            let problem = format!("the replicated directory would hide {target}");
            reasons.lack(
                "volume",
                format!("{problem}: mount that elsewhere in {file}"),
            );
        } else if !mount.is_read_only && Location::recognise(target).is_some() {
            let remedy =
                format!("mount its directory in {file}, or give `--volume none` and import it");
            reasons.lack(
                "volume",
                format!("{target} is a database, and a single file: {remedy}"),
            );
        }
        let source = mounts::whole_source(inputs.project, service, &mount.source);
        fixed.extend((!places.is_empty()).then_some(Mount { source, ..mount }));
    }
    fixed
}
