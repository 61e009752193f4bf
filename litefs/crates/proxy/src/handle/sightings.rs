//! What the proxy has seen of its program, for `litefs doctor`.

use std::sync::atomic::Ordering;

use hyper::StatusCode;

use super::Proxy;
use crate::inbound::Inbound;
use crate::port::Primary;

/// Signs that a program is not set up for several nodes. They last until the node stops.
#[derive(Debug, Clone, Default)]
pub struct Sightings {
    /// A path whose read has failed on this replica, and succeeded on the primary.
    pub writing_path: Option<String>,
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
