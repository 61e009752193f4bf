//! Watches which machine is the primary, for the report and the checker `one primary`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use litefs_wan::Namespace;
use serde::Deserialize;

use crate::checker::Claim;
use crate::history::{Micros, now};
use crate::os;

pub(crate) const EVERY: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_millis(400);

/// What a node was, from a moment on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Primary,
    Replica,
    /// It does not answer.
    Silent,
}

/// What all hosts have said.
#[derive(Debug, Clone, Default)]
pub(crate) struct Said {
    /// When a host became what.
    pub(crate) changes: Vec<(Micros, usize, Role)>,
    pub(crate) claims: Vec<Claim>,
}

pub(crate) type Roles = Arc<Mutex<Said>>;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Overview {
    is_primary: bool,
    epoch: u64,
}

/// Asks a node again and again, until it is over.
pub(crate) fn watch(
    net: &Namespace,
    host: usize,
    port: u16,
    pause: Duration,
    roles: Roles,
    is_over: Arc<AtomicBool>,
) {
    net.spawn(move || {
        let mut last = None;
        while !is_over.load(Ordering::Acquire) {
            let asked = now();
            let answer = os::ask(port, "GET", "/v1/cluster", PATIENCE).ok();
            let overview =
                answer.and_then(|(_, body)| serde_json::from_str::<Overview>(&body).ok());
            let (role, epoch) = match overview {
                Some(Overview {
                    is_primary: true,
                    epoch,
                }) => (Role::Primary, epoch),
                Some(_) => (Role::Replica, 0),
                None => (Role::Silent, 0),
            };
            let is_new = last.replace((role, epoch)) != Some((role, epoch));
            if let Ok(mut said) = roles.lock() {
                let (begin, end) = (now(), asked);
                said.changes.extend(is_new.then_some((begin, host, role)));
                if role == Role::Primary && is_new {
                    said.claims.push(Claim {
                        host,
                        epoch,
                        begin,
                        end,
                    });
                } else if role == Role::Primary
                    && let Some(claim) = said.claims.iter_mut().rfind(|claim| claim.host == host)
                {
                    claim.end = end;
                }
            }
            std::thread::sleep(pause);
        }
    });
}
