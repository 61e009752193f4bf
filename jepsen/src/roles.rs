//! Watches who is primary, for the report alone: no checker reads it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::Deserialize;
use wan::Namespace;

use crate::history::{Micros, now};
use crate::os;

const EVERY: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_millis(400);

/// What a node was, from a moment on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Primary,
    Replica,
    /// It does not answer.
    Silent,
}

/// When a node became what.
pub(crate) type Roles = Arc<Mutex<Vec<(Micros, usize, Role)>>>;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Overview {
    is_primary: bool,
}

/// Asks a node again and again, until it is over.
pub(crate) fn watch(
    net: &Namespace,
    node: usize,
    port: u16,
    roles: Roles,
    is_over: Arc<AtomicBool>,
) {
    net.spawn(move || {
        let mut last = None;
        while !is_over.load(Ordering::Acquire) {
            let answer = os::ask(port, "GET", "/v1/cluster", PATIENCE).ok();
            let overview =
                answer.and_then(|(_, body)| serde_json::from_str::<Overview>(&body).ok());
            let role = match overview {
                Some(Overview { is_primary: true }) => Role::Primary,
                Some(_) => Role::Replica,
                None => Role::Silent,
            };
            if last.replace(role) != Some(role)
                && let Ok(mut roles) = roles.lock()
            {
                roles.push((now(), node, role));
            }
            std::thread::sleep(EVERY);
        }
    });
}
