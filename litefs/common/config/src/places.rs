//! The key `places`.

use std::path::{Component, Path, PathBuf};

use litefs_base::mounts::Place;

use super::resolved::place as real;
use super::{ConfigError, Resolved, SecretSource};

/// Adds the places to a configuration that has its directories and its section `files`.
pub(super) fn apply(texts: &[String], config: &mut Resolved) -> Result<(), ConfigError> {
    let refuse = |problem: String, remedy| Err(ConfigError::setting("places", problem, remedy));
    for text in texts {
        let Some(place) = parse(text) else {
            let remedy = "name a directory without `..`, such as /data or storage";
            return refuse(format!("{text:?} names no directory"), remedy);
        };
        let meets = |it: &&Place| overlap(&it.path, &place.path) || overlap(&it.name, &place.name);
        if let Some(other) = config.fuse.places.iter().find(meets) {
            let problem = format!("{text} overlaps {}", other.path.display());
            return refuse(
                problem,
                "name only the outer directory, and write all paths from /",
            );
        }
        if let Some((key, path)) = own_paths(config).find(|it| overlap(&it.1, &place.path)) {
            let problem = format!("{text} overlaps {} ({key})", path.display());
            return refuse(problem, "keep the files of litefs outside each place");
        }
        if !(config.fuse.files.as_ref()).is_some_and(|it| it.covers(&place.name)) {
            let problem = format!("the section `files` leaves out {}", place.name.display());
            let remedy = "remove files.paths, and name only parts of a place in files.except";
            return refuse(problem, remedy);
        }
        config.fuse.places.push(place);
    }
    Ok(())
}

/// Refuses a secret beside litefs.yml that would be hidden, replicated or moved. Its path is known
/// only once that file's is.
pub(super) fn check_secret_beside(config: &Resolved) -> Result<(), ConfigError> {
    let SecretSource::Beside(path) = &config.security.secret else {
        return Ok(());
    };
    let (path, places) = (real(path), config.fuse.places.iter().map(|it| &it.path));
    let mut dirs = places.chain(config.data.volumes.iter().map(|it| &it.dir));
    match dirs.find(|dir| path.starts_with(dir)) {
        Some(dir) => Err(ConfigError::setting(
            "places",
            format!("litefs.yml and its secret lie within {}", dir.display()),
            "move both to /etc",
        )),
        None => Ok(()),
    }
}

pub(super) fn parse(text: &str) -> Option<Place> {
    let parts = Path::new(text).components();
    let name = PathBuf::from_iter(
        parts
            .clone()
            .filter(|it| matches!(it, Component::Normal(_))),
    );
    if name.as_os_str().is_empty() || parts.into_iter().any(|it| it == Component::ParentDir) {
        return None;
    }
    let path = real(&std::path::absolute(text).ok()?);
    Some(Place { path, name })
}

pub(super) fn overlap(one: &Path, other: &Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// Returns the files and directories that the node itself uses, each with its key.
pub(super) fn own_paths(config: &Resolved) -> impl Iterator<Item = (&'static str, PathBuf)> {
    let (data, security) = (&config.data, &config.security);
    let backup = (data.backup.as_ref()).and_then(|it| it.location.directory());
    let secret = match &security.secret {
        SecretSource::File(path) => Some(&**path),
        _ => None,
    };
    let all = [
        ("fuse.dir", Some(&*config.fuse.dir)),
        ("data.dir", Some(&*data.dir)),
        (
            "data.encryption-key-file",
            data.encryption_key_file.as_deref(),
        ),
        ("backup.url", backup),
        ("security.secret-file", secret),
        ("security.tokens-file", security.tokens_file.as_deref()),
    ];
    (all.into_iter()).filter_map(|(key, path)| Some((key, real(&std::path::absolute(path?).ok()?))))
}

#[cfg(test)]
mod tests {
    use crate::{Env, Overrides, Resolved};

    fn load(text: &str) -> Result<Resolved, String> {
        let env = Env::new([], "node1".to_owned());
        crate::parse(text, &Overrides::default(), &env).map_err(|error| error.to_string())
    }

    #[test]
    fn a_place_has_its_path_as_its_name_and_replicates_the_whole_mount() {
        let fuse = load("places: [/srv/a/, ./b]\nfiles: {except: [b/cache]}")
            .unwrap()
            .fuse;
        let names = Vec::from_iter(fuse.places.iter().map(|it| it.name.to_str().unwrap()));
        assert_eq!(names, ["srv/a", "b"]);
        assert!(fuse.places[1].path.is_absolute());
        let files = fuse.files.unwrap();
        assert!(files.covers("other".as_ref()) && !files.covers("b/cache/a".as_ref()));
        assert_eq!(load("places: []").unwrap().fuse.files, None);
        let site = load("proxy: {addr: ':80', target: 'localhost:81'}").unwrap();
        assert!(site.fuse.files.unwrap().covers("upload".as_ref()));
    }

    #[test]
    fn a_place_that_would_hide_or_lose_files_is_refused() {
        for (text, why) in [
            ("places: [/]", "names no directory"),
            ("places: [../a]", "names no directory"),
            ("places: [/a, /a/b]", "overlaps /a"),
            ("places: [/a, a]", "overlaps /a"),
            ("places: [/var]", "data.dir"),
            ("places: [/litefs/a]", "fuse.dir"),
            ("places: [/a]\nbackup: {url: 'file:///a/b'}", "backup.url"),
            ("places: [/a]\nfiles: {paths: [b]}", "leaves out a"),
            ("places: [/a]\nfiles: {paths: []}", "leaves out a"),
            ("places: ['/srv/${APP}']", "APP"),
        ] {
            let error = load(text).unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
