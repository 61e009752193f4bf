//! The mode and the owner of a database, as a primary sends them to its replicas.

use serde::{Deserialize, Serialize};

/// The mode and the owner of a database file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permissions {
    /// The nine permission bits.
    pub mode: u32,
    /// User id and group id of the file.
    pub owner: (u32, u32),
    /// User id and group id of its directory.
    pub directory_owner: (u32, u32),
    /// More about that directory. Releases up to 0.6.0 send none, and name only the owner of a
    /// private database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<Directory>,
}

/// One of the directories above a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// The number of names in its path, below 512. The mount itself has none.
    pub depth: u32,
    /// The twelve permission bits.
    pub mode: u32,
    /// Whether it has the user and the group of the directory above it.
    pub has_parents_owner: bool,
}

impl Permissions {
    /// Makes permissions that leave a file to the owner of its directory on each node.
    #[must_use]
    pub fn with_mode(mode: u32) -> Permissions {
        Permissions {
            mode,
            owner: (0, 0),
            directory_owner: (0, 0),
            directory: None,
        }
    }

    /// Packs the mode and the directory into one word. Releases up to 0.6.0 read only the mode.
    ///
    /// | bits | field |
    /// |---|---|
    /// | 0 to 8 | the file's mode |
    /// | 9 to 20 | the directory's mode |
    /// | 21 to 29 | its depth |
    /// | 30 | it has its parent's owner |
    /// | 31 | bits 9 to 30 are set |
    #[must_use]
    pub fn word(self) -> u32 {
        let pack = |it: Directory| {
            1 << 31 | u32::from(it.has_parents_owner) << 30 | it.depth << 21 | it.mode << 9
        };
        self.mode | self.directory.map_or(0, pack)
    }

    /// Makes permissions of a [`word`](Self::word) and the two owners.
    #[must_use]
    pub fn of_word(word: u32, owner: (u32, u32), directory_owner: (u32, u32)) -> Permissions {
        Permissions {
            mode: word & 0o777,
            owner,
            directory_owner,
            directory: (word >> 31 == 1).then_some(Directory {
                depth: word >> 21 & 0x1ff,
                mode: word >> 9 & 0o7777,
                has_parents_owner: word >> 30 & 1 == 1,
            }),
        }
    }

    /// Returns whether some users may not read the database.
    #[must_use]
    pub fn is_private(self) -> bool {
        self.mode & libc::S_IROTH == 0
    }

    /// Returns the owner of the file on a node where its directory belongs to `directory`.
    ///
    /// One user may have different ids on different machines. So a file of the directory's owner
    /// goes to the directory's owner there, unless that is root.
    #[must_use]
    pub fn owner_in(self, directory: (u32, u32)) -> (u32, u32) {
        let pick = |id, theirs, ours| if id == theirs && ours != 0 { ours } else { id };
        (
            pick(self.owner.0, self.directory_owner.0, directory.0),
            pick(self.owner.1, self.directory_owner.1, directory.1),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_the_directorys_owner_follows_the_directory() {
        for (owner, directory_owner, here, expected) in [
            ((7, 7), (7, 7), (8, 9), (8, 9)),
            ((7, 5), (7, 7), (8, 9), (8, 5)),
            ((7, 7), (7, 7), (0, 0), (7, 7)),
            ((7, 7), (0, 0), (8, 9), (7, 7)),
        ] {
            let permissions = Permissions::of_word(0o600, owner, directory_owner);
            assert_eq!(permissions.owner_in(here), expected);
        }
    }

    #[test]
    fn each_bit_of_a_word_has_its_own_place() {
        for word in (0..31)
            .map(|bit| 1 << 31 | 1 << bit)
            .chain([0o644, u32::MAX])
        {
            let permissions = Permissions::of_word(word, (1, 2), (3, 4));
            assert_eq!((permissions.word(), permissions.mode), (word, word & 0o777));
        }
    }
}
