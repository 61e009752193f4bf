//! Decides when a replica is sent the permissions of a database.

use std::collections::HashMap;

use super::Fetch;
use litefs_base::Permissions;

/// The permissions that one replica has, by stream id.
#[derive(Debug, Default)]
pub(super) struct SentPermissions(HashMap<u16, Permissions>);

impl SentPermissions {
    /// Returns the permissions to send before the result of a fetch, given the file's current ones.
    pub(super) fn due(
        &mut self,
        stream: u16,
        fetch: &Fetch,
        current: Option<Permissions>,
    ) -> Option<Permissions> {
        let due = match (fetch, current) {
            (Fetch::Dropped { .. } | Fetch::Unknown, _) => {
                self.0.remove(&stream);
                return None;
            }
            (_, Some(current)) => current,
            (Fetch::UpToDate, None) => return None,
            (_, None) if self.0.contains_key(&stream) => return None,
            // The file was renamed or removed a moment ago, and may have been private.
            (_, None) => Permissions::with_mode(0o600),
        };
        (self.0.insert(stream, due) != Some(due)).then_some(due)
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
            assert_eq!(sent.due(1, fetch, current), due);
        }
    }
}
