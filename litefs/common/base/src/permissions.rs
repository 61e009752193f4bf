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
}

impl Permissions {
    /// Makes permissions that leave a file to the owner of its directory on each node.
    #[must_use]
    pub fn with_mode(mode: u32) -> Permissions {
        Permissions {
            mode,
            owner: (0, 0),
            directory_owner: (0, 0),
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
            let permissions = Permissions {
                mode: 0o600,
                owner,
                directory_owner,
            };
            assert_eq!(permissions.owner_in(here), expected);
        }
    }
}
