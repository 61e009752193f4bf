//! Expands `~` and `*` in a path, because no shell reads an entry of `exec`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// Replaces `~` or `~USER` with the `HOME` that the script of `litefs init` gives that user.
pub(super) fn with_home(path: &Path) -> anyhow::Result<PathBuf> {
    let Some((user, rest)) = path
        .to_str()
        .and_then(|it| it.strip_prefix('~')?.split_once('/'))
    else {
        return Ok(path.to_owned());
    };
    let own = std::env::home_dir().unwrap_or("/".into());
    if user.is_empty() || ![Path::new("/"), Path::new("/root")].contains(&&*own) {
        return Ok(own.join(rest));
    }
    let users = fs::read_to_string("/etc/passwd").context("read /etc/passwd")?;
    let home = users
        .lines()
        .find_map(|line| match Vec::from_iter(line.split(':'))[..] {
            [name, _, id, _, _, home, ..] if name == user || id == user => Some(home),
            _ => None,
        });
    Ok(Path::new(home.unwrap_or("/")).join(rest))
}

/// Returns the paths of a pattern. A name that ends with `*` stands for the directories that begin
/// so. The names after the last such name need not exist.
pub(crate) fn matches(pattern: &Path) -> Vec<PathBuf> {
    pattern.iter().fold(vec![PathBuf::new()], |dirs, name| {
        let below = |dir: &PathBuf| {
            let Some(start) = name.as_encoded_bytes().strip_suffix(b"*") else {
                return vec![dir.join(name)];
            };
            let entries = fs::read_dir(Path::new(".").join(dir))
                .into_iter()
                .flatten()
                .flatten();
            let fit = entries.filter(|it| {
                it.file_name().as_encoded_bytes().starts_with(start) && it.path().is_dir()
            });
            fit.map(|it| dir.join(it.file_name())).collect()
        };
        dirs.iter().flat_map(below).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_finds_each_version_of_a_release_and_no_other_library() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path| dir.path().join(path);
        for name in ["lib/shop-0.2.0", "lib/shop_web-1.0"] {
            fs::create_dir_all(at(name)).unwrap();
        }
        assert_eq!(
            matches(&at("lib/shop-*/priv/up")),
            [at("lib/shop-0.2.0/priv/up")]
        );
        assert!(matches(&at("other/shop-*/priv")).is_empty());
    }
}
