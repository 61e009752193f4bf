//! Returns responses to clients, and relays upgraded connections such as WebSockets.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::{Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;

use super::answer::{Answer, say};
use super::body::AnswerBody;
use super::gate::Gate;
use super::headers;
use super::inbound::Inbound;
use super::port::{InFlight, Primary, ProxyNode};

/// Passes an answer on. A connection that is upgraded by it, and may be written through, ends when
/// `as_primary` is primary no more: the client connects again, and comes to the node that is.
pub(super) fn pass(
    inbound: &mut Inbound,
    mut answer: Response<Incoming>,
    as_primary: Option<Arc<dyn ProxyNode>>,
) -> Answer {
    // The version belongs to one connection (RFC 9110, 6.2). hyper adapts it to the client's.
    *answer.version_mut() = Version::HTTP_11;
    let in_flight = answer.extensions_mut().remove::<InFlight>();
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        headers::strip_hop_by_hop(answer.headers_mut());
        return answer.map(|body| AnswerBody::theirs(body, in_flight));
    }
    let Some(client) = inbound.upgrade.take() else {
        return say(
            StatusCode::BAD_GATEWAY,
            "the program switched protocols, but the client did not ask for an upgrade",
            "see the program's log",
        );
    };
    let server = hyper::upgrade::on(&mut answer);
    let gate = answer.extensions().get::<Gate>().cloned();
    let hop = headers::strip_hop_by_hop(answer.headers_mut());
    hop.restore(answer.headers_mut());
    tokio::spawn(async move {
        let (client, server) = match tokio::try_join!(client, server) {
            Ok(both) => both,
            Err(error) => {
                tracing::debug!(%error, "a connection closed before it was upgraded");
                return;
            }
        };
        let (mut client, mut server) = (TokioIo::new(client), TokioIo::new(server));
        let copied = async move {
            match gate {
                Some(gate) => copy_bidirectional(&mut client, &mut gate.upgraded(server)).await,
                None => copy_bidirectional(&mut client, &mut server).await,
            }
        };
        let ended = async {
            let Some(node) = as_primary else {
                return std::future::pending().await;
            };
            loop {
                let changed = node.primary_changed();
                if node.primary() != Primary::Here {
                    return;
                }
                changed.await;
            }
        };
        tokio::select! {
            // How it ended is for the two to know.
            _ = copied => {}
            () = ended => {}
        }
    });
    answer.map(|_| AnswerBody::ours(""))
}
