//! Says which ordinary files of the mount are replicated: the section `files`.

use std::path::Path;

use super::DbPattern;
use super::db_filter::reach;

/// The directory in the mount that belongs to litefs.
pub const FILES_DIR: &str = ".litefs-files";
/// The hidden directory in which `litefs link` notes each path that an image has given. A note is
/// replicated if its path is.
pub const GIVEN_DIR: &str = ".litefs-given";
/// Among the notes of a directory there, this name says that it is an adopted volume.
pub const GIVES_NOTHING: &str = ".litefs-adopted";
/// The hidden database that carries the files.
pub const FILES_DB: &str = ".litefs-files/files.db";
/// Names in the mount's root that mean something to one node only.
const OWN_NAMES: [&str; 4] = [FILES_DIR, ".no-write-forwarding", ".primary", ".lag"];

/// The patterns of the section `files`. A pattern that matches a directory covers all below it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilePatterns {
    /// The files that are replicated.
    pub paths: Vec<DbPattern>,
    /// Those among them that stay on their node.
    pub except: Vec<DbPattern>,
}

impl FilePatterns {
    /// Returns whether the patterns include a path, which is relative to the mount.
    #[must_use]
    pub fn covers(&self, path: &Path) -> bool {
        let name = chars_of(path);
        !name.is_empty() && any_covers(&self.paths, &name) && !self.excepts(path)
    }

    /// Returns whether a path and all below it stay on their node on purpose.
    #[must_use]
    pub fn excepts(&self, path: &Path) -> bool {
        OWN_NAMES.iter().any(|own| path.starts_with(own))
            || any_covers(&self.except, &chars_of(path))
    }
}

/// Returns the characters of a path, with a slash at its end. A note has those of its subject.
fn chars_of(path: &Path) -> Vec<char> {
    let text = path
        .strip_prefix(GIVEN_DIR)
        .unwrap_or(path)
        .to_string_lossy();
    text.chars()
        .chain((!text.is_empty()).then_some('/'))
        .collect()
}

fn any_covers(patterns: &[DbPattern], name: &[char]) -> bool {
    let covers = |pattern: &str| {
        let reached = reach(pattern, name);
        (0..name.len()).any(|at| name[at] == '/' && (reached[at] || reached[at + 1]))
    };
    // `**/cache` also means the `cache` in the root, as it does for git.
    (patterns.iter().map(DbPattern::as_str))
        .any(|pattern| covers(pattern) || pattern.strip_prefix("**/").is_some_and(covers))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(paths: &[&str], except: &[&str]) -> FilePatterns {
        let parse = |all: &[&str]| all.iter().map(|it| it.parse().unwrap()).collect();
        FilePatterns {
            paths: parse(paths),
            except: parse(except),
        }
    }

    #[test]
    fn a_pattern_covers_what_it_matches_and_all_below() {
        let files = patterns(
            &["storage/**", "media", "*.pem"],
            &["**/thumbs_*/**", "**/*.log"],
        );
        for (path, is_covered) in [
            ("storage", true),
            ("storage/a/b.png", true),
            ("storage2/a", false),
            ("media/a/b", true),
            ("media.txt", false),
            ("key.pem", true),
            ("keys/key.pem", false),
            ("storage/a/thumbs_b", false),
            ("storage/a/thumbs_b/1.png", false),
            ("media/debug.log", false),
            ("", false),
        ] {
            assert_eq!(files.covers(Path::new(path)), is_covered, "{path}");
        }
    }

    #[test]
    fn the_whole_mount_leaves_out_the_names_of_litefs() {
        let files = patterns(&["**"], &["**/cache/**"]);
        for path in [
            FILES_DIR,
            FILES_DB,
            ".no-write-forwarding",
            "cache",
            "cache/a",
        ] {
            assert!(!files.covers(Path::new(path)), "{path}");
        }
        assert!(files.covers(Path::new(".env")));
    }
}
