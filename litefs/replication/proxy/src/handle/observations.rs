//! What the proxy has seen of its program, for `litefs doctor`.

use std::sync::OnceLock;

use parking_lot::Mutex;

use super::challenges::Challenges;

/// Signs that a program is not set up for several nodes. They last until the node stops.
#[derive(Debug, Clone, Default)]
pub struct ProgramObservations {
    /// The names of this replica's pages after which the primary's program refuses each `POST`.
    pub challenge_pages: Vec<String>,
    /// The last client of another machine was refused, because it would have come from loopback.
    pub has_only_loopback: bool,
    /// `proxy.target`, if the program should run here and has not served a request yet.
    pub unheard_target: Option<String>,
}

/// Collects the observations.
#[derive(Default)]
pub(super) struct Observer {
    /// A leaf lock.
    pub(super) challenges: Mutex<Challenges>,
    pub(super) split_session_warning: OnceLock<()>,
}

/// Returns a path for the log, with `*` for each segment that may be a key.
pub(super) fn without_keys(path: &str) -> String {
    let name = litefs_rpc::pages::name("", path, None);
    name.trim_start().to_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_logged_path_has_no_key() {
        let logged = super::without_keys("/confirm/3f9a07c1d2e84b55/done");
        assert_eq!(logged, "/confirm/*/done");
    }
}
