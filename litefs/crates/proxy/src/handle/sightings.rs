//! What the proxy has seen of its program, for `litefs doctor`.

use std::sync::atomic::Ordering;

use hyper::StatusCode;

use super::Proxy;
use crate::inbound::Inbound;
use crate::port::Primary;

const MAX_PATH_COUNT: usize = 16;

/// Signs that a program is not set up for several nodes. They last until the node stops.
#[derive(Debug, Clone, Default)]
pub struct Sightings {
    /// Paths whose reads could not write on this replica, or made several commits there. Their
    /// first segments differ.
    pub writing_paths: Vec<String>,
    /// A path at which this replica's program has accepted a WebSocket.
    pub socket_path: Option<String>,
    /// `proxy.target`, if the program should run here and has not served a request yet.
    pub unheard_target: Option<String>,
}

impl Proxy {
    pub(crate) fn sightings(&self) -> Sightings {
        let should_run = self.have_programs_started.load(Ordering::Acquire)
            && (!self.config.is_primary_only || self.node.primary() == Primary::Here);
        let is_unheard = should_run && !self.has_program_answered.load(Ordering::Acquire);
        Sightings {
            unheard_target: is_unheard.then(|| self.config.target.to_string()),
            ..self.sightings.lock().clone()
        }
    }

    /// Notes a read that only the primary can serve, or serve quickly.
    pub(super) fn note_writing(&self, path: &str) {
        let start = |path: &str| path.split_inclusive('/').take(2).collect::<String>();
        let is_alike = |known: &String| start(known) == start(path);
        let paths = &mut self.sightings.lock().writing_paths;
        if paths.len() == MAX_PATH_COUNT || paths.iter().any(is_alike) {
            return;
        }
        paths.push(path.to_owned());
        if self.me.forwards_writes {
            return;
        }
        tracing::warn!(
            path,
            "a read failed on this replica and succeeded on the primary; if it writes, add its \
             path to proxy.always-forward, or set `write-forwarding: sqlite`"
        );
    }

    /// Notes a response of this node's program, if it opens a WebSocket that cannot write.
    pub(super) fn note_socket(&self, inbound: &Inbound, status: StatusCode) {
        if status == StatusCode::SWITCHING_PROTOCOLS
            && matches!(self.node.primary(), Primary::At(_))
            && !self.me.forwards_writes
        {
            self.sightings.lock().socket_path = Some(inbound.path.path().to_owned());
        }
    }
}
