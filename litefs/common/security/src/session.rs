//! What the other end of one TLS connection has proved, and whether that still counts.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::CommonState;
use rustls::pki_types::CertificateDer;

use super::keys::NODE_SUFFIX;
use super::{Keys, Security, Token};

/// While nodes sign with different secrets, a connection between them is kept for so long.
const KEEP_OUTDATED: Duration = Duration::from_secs(1);

/// The credentials of a connection.
pub struct Session {
    security: Arc<Security>,
    /// The authority of the certificate that this node showed.
    own_issuer: Vec<u8>,
    peer: Option<Peer>,
    /// The token of the request that is being answered.
    /// Order: before `Security::tokens`.
    token: Mutex<Option<Token>>,
    is_stream: AtomicBool,
    began: Instant,
}

/// What another node's certificate says.
struct Peer {
    node_id: u64,
    issuer: Vec<u8>,
}

impl Peer {
    fn of(chain: &[CertificateDer<'_>]) -> Option<Peer> {
        // An intermediate could take another authority's name, and so outlive its own secret.
        let [certificate] = chain else { return None };
        let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
        let id = certificate
            .valid_dns_names()
            .next()?
            .strip_suffix(NODE_SUFFIX)?;
        Some(Peer {
            node_id: u64::from_str_radix(id, 16).ok()?,
            issuer: certificate.issuer().to_vec(),
        })
    }
}

impl Session {
    /// Takes the result of a handshake that was made with `keys`.
    ///
    /// # Errors
    /// The other end has a valid certificate that is not a node's.
    pub fn new(
        security: &Arc<Security>,
        keys: &Keys,
        tls: &CommonState,
    ) -> io::Result<Arc<Session>> {
        let peer = |chain| Peer::of(chain).ok_or_else(|| denied("the certificate is not a node's"));
        Ok(Arc::new(Session {
            security: security.clone(),
            own_issuer: keys.subjects[0].clone(),
            peer: tls.peer_certificates().map(peer).transpose()?,
            token: Mutex::new(None),
            is_stream: AtomicBool::new(false),
            began: Instant::now(),
        }))
    }

    /// Says whether the other end has a node's certificate.
    #[must_use]
    pub fn is_node(&self) -> bool {
        self.peer.is_some()
    }

    /// Says whether the other end is a node that was removed from the cluster.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        let is_listed = |peer: &Peer| self.security.removed.read().contains(&peer.node_id);
        self.peer.as_ref().is_some_and(is_listed)
    }

    /// Looks up the token of a request. The connection ends when that token is revoked.
    pub fn present(&self, text: &str) -> Option<Token> {
        let token = self.security.tokens.read().find(text).cloned()?;
        *self.token.lock() = Some(token.clone());
        Some(token)
    }

    /// Has the connection end when its node is removed. Other connections are judged request by
    /// request, so that a node which asks for its own removal gets the answer.
    pub fn mark_as_stream(&self) {
        self.is_stream.store(true, Ordering::Relaxed);
    }

    /// Says whether the connection rests on a secret that is being replaced. It should then end
    /// between two requests, before the removal of the secret ends it in the middle of one.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        let keys = self.security.keys.read();
        let is_old = |issuer: &Vec<u8>| *issuer != keys.subjects[0];
        (is_old(&self.own_issuer) || self.peer.as_ref().is_some_and(|peer| is_old(&peer.issuer)))
            && self.began.elapsed() > KEEP_OUTDATED
    }

    /// Checks that the connection may go on.
    ///
    /// # Errors
    /// Its secret, its node or its token is no longer trusted.
    pub fn check(&self) -> io::Result<()> {
        if let Some(peer) = &self.peer
            && !self.security.keys.read().subjects.contains(&peer.issuer)
        {
            return Err(denied("the secret of this connection was withdrawn"));
        }
        if self.is_stream.load(Ordering::Relaxed) && self.is_removed() {
            return Err(denied("the node was removed from the cluster"));
        }
        match &*self.token.lock() {
            Some(token) if !self.security.tokens.read().has(token) => {
                Err(denied("the token of this connection was revoked"))
            }
            _ => Ok(()),
        }
    }
}

fn denied(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}
