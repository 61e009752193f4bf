//! The key `adopt`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::places::{overlap, own_paths, parse};
use super::resolved::place as real;
use super::{ConfigError, Resolved};

/// The names at the top of a volume that begin so are those of litefs.
pub const OWN_PREFIX: &str = ".litefs";

/// A directory that has the data of a place from before litefs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Where it is mounted now.
    pub dir: PathBuf,
    /// The place's path in the mount.
    pub name: PathBuf,
}

/// Adds the volumes to a configuration that has its places.
pub(super) fn apply(
    entries: &BTreeMap<String, String>,
    config: &mut Resolved,
) -> Result<(), ConfigError> {
    let refuse =
        |problem: String, remedy: &str| Err(ConfigError::setting("adopt", problem, remedy));
    for (text, dir) in entries {
        let Some(place) = parse(text).filter(|it| config.fuse.places.contains(it)) else {
            return refuse(format!("{text} is not in `places`"), "add it there");
        };
        let absolute = std::path::absolute(dir).ok();
        let Some(dir) = absolute.map(|dir| real(&dir)) else {
            let remedy = "name the directory that has its data, such as /var/lib/litefs";
            return refuse(format!("{text} has no volume"), remedy);
        };
        let is_twice = |it: &Volume| it.name == place.name || overlap(&it.dir, &dir);
        if config.data.volumes.iter().any(is_twice) {
            let problem = format!("{text} or {} overlaps another entry", dir.display());
            return refuse(problem, "give each place one volume of its own");
        }
        let places = (config.fuse.places.iter()).map(|it| ("places", it.path.clone()));
        let is_own = |path: &Path| {
            let rest = path.strip_prefix(&dir).unwrap_or(path).as_os_str();
            rest.as_encoded_bytes().starts_with(OWN_PREFIX.as_bytes())
        };
        let others = Vec::from_iter(own_paths(config).chain(places));
        if let Some((key, path)) = (others.iter()).find(|it| overlap(&it.1, &dir) && !is_own(&it.1))
        {
            let problem = format!("{} overlaps {} ({key})", dir.display(), path.display());
            let remedy = format!(
                "mount the volume outside all places, and keep the files of litefs under names \
                 that begin with {}",
                dir.join(OWN_PREFIX).display()
            );
            return refuse(problem, &remedy);
        }
        let data = real(&config.data.dir);
        if let Some((key, _)) = (others.iter()).find(|it| it.1.starts_with(&data) && it.1 != data) {
            let problem = format!("{key} lies within data.dir, which an adoption replaces");
            return refuse(problem, "keep it beside that directory");
        }
        let name = place.name;
        config.data.volumes.push(Volume { dir, name });
    }
    Ok(())
}

impl Resolved {
    /// Returns whether a node with a volume's data may be among nodes that this one does not know.
    /// A list with the node's own address names machines. Any other may name only those that run.
    #[must_use]
    pub fn may_miss_a_volume(&self) -> bool {
        let lease = &self.lease;
        !self.data.volumes.is_empty() && !lease.election.peers.contains(&lease.advertise_url)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Env, Overrides};

    #[test]
    fn a_volume_has_a_place_and_only_the_data_directory_within_it() {
        let load = |text: &str| {
            let (text, env) = (
                format!("places: [/a, /b]\n{text}"),
                Env::new([], "n".to_owned()),
            );
            crate::parse(&text, &Overrides::default(), &env).map_err(|error| error.to_string())
        };
        let config = load("adopt: {/a/: /v}\ndata: {dir: /v/.litefs}").unwrap();
        assert_eq!(config.data.volumes[0].name.to_str(), Some("a"));
        for (text, why) in [
            ("adopt: {/c: /v}", "not in `places`"),
            ("adopt: {/a: ''}", "has no volume"),
            ("adopt: {/a: /a}", "(places)"),
            (
                "adopt: {/a: /v}\nsecurity: {secret-file: /var/lib/litefs/s}",
                "within data.dir",
            ),
            ("adopt: {/a: /v, /b: /v/b}", "another entry"),
            (
                "adopt: {/a: /var/lib/litefs}",
                "with /var/lib/litefs/.litefs",
            ),
            (
                "adopt: {/a: /v}\nbackup: {url: 'file:///v/b'}",
                "(backup.url)",
            ),
        ] {
            let error = load(text).unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
