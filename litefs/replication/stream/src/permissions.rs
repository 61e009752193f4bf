//! Decides when a replica is sent the permissions of a database.

use std::collections::HashMap;

use super::Fetch;
use litefs_base::Permissions;

/// The permissions that one replica has, by stream id.
#[derive(Debug, Default)]
pub(super) struct SentPermissions(HashMap<u16, Vec<Permissions>>);

impl SentPermissions {
    /// Returns the permissions to send before the result of a fetch, given the file's current ones.
    pub(super) fn due(
        &mut self,
        stream: u16,
        fetch: &Fetch,
        current: Vec<Permissions>,
    ) -> Vec<Permissions> {
        let due = match fetch {
            Fetch::Dropped { .. } | Fetch::Unknown => {
                self.0.remove(&stream);
                return Vec::new();
            }
            _ if !current.is_empty() => current,
            Fetch::UpToDate => return Vec::new(),
            _ if self.0.contains_key(&stream) => return Vec::new(),
            // The file was renamed or removed a moment ago, and may have been private.
            _ => vec![Permissions::with_mode(0o600)],
        };
        if self.0.get(&stream) == Some(&due) {
            return Vec::new();
        }
        self.0.insert(stream, due.clone());
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_precede_the_first_pages_and_follow_each_change() {
        let [private, public] = [0o600, 0o644].map(|mode| Some(Permissions::with_mode(mode)));
        let (pages, dropped) = (
            Fetch::Records(Vec::new()),
            Fetch::Dropped {
                at: litefs_ltx::Pos::ZERO,
            },
        );
        let mut sent = SentPermissions::default();
        for (fetch, current, due) in [
            (&Fetch::UpToDate, None, None),
            (&pages, None, private),
            (&Fetch::UpToDate, public, public),
            (&pages, public, None),
            (&pages, None, None),
            (&dropped, None, None),
            (&pages, public, public),
        ] {
            assert_eq!(
                sent.due(1, fetch, Vec::from_iter(current)),
                Vec::from_iter(due)
            );
        }
    }
}
