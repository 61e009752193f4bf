//! Early responses: the primary sends its program's output to a voter before that is confirmed,
//! and the voter holds it (INV-GATE-10). This module has what the two nodes say to each other.
//!
//! The head carries its mark in a header. Later output has later marks, and goes in `pieces`.
//! Format: docs/internals/formats/early.md.

#[doc(hidden)]
pub mod fuzz;
mod mark;
mod pieces;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper::header::{CONTENT_LENGTH, HeaderName, HeaderValue};
use hyper::{HeaderMap, Response};

use litefs_base::output::{Confirming, Marking};

pub use mark::{Mark, MarkText};
pub use pieces::{Decoder, Encoder, Pieces};

/// The mark of the head.
const MARK: HeaderName = HeaderName::from_static("litefs-mark");
/// Says that the body is in pieces, and has its length if that is known.
const PIECES: HeaderName = HeaderName::from_static("litefs-pieces");

/// Ends once output may leave this node, with the mark that the next node must still wait for.
/// Ends with `None` if a commit is lost.
pub type Leaving = BoxFuture<'static, Option<MarkText>>;

/// Ends once a mark is taken, as a [`Marking`] does.
pub type Taking = BoxFuture<'static, Leaving>;

/// Waits on a voter for a mark of the primary, for as long as output may wait.
pub type Holder = Arc<dyn Fn(Mark) -> Confirming + Send + Sync>;

/// Makes output wait for its whole mark on this node.
pub fn held_here(marking: Marking) -> Taking {
    let leaving = |it: Confirming| it.map(|is_ok| is_ok.then(MarkText::default)).boxed();
    marking.map(leaving).boxed()
}

/// Removes the headers that only nodes may put into a response.
pub fn strip(head: &mut HeaderMap) {
    head.remove(MARK);
    head.remove(PIECES);
}

/// Gives a head its mark, unless there is nothing to wait for.
pub fn put_mark(head: &mut HeaderMap, mark: MarkText) {
    head.extend(mark.0.map(|text| (MARK, text)));
}

/// Says in a head that a body of this length follows in pieces.
pub fn announce_pieces(head: &mut HeaderMap, len: Option<u64>) {
    head.remove(CONTENT_LENGTH);
    head.insert(
        PIECES,
        len.map_or(HeaderValue::from_static("?"), HeaderValue::from),
    );
}

/// Restores the head of another node's response, and returns the wait for its mark. A body that
/// needs decoding gets [`Pieces`] among the extensions. Without a holder, this node has not asked
/// for an early response.
pub fn receive<B>(response: &mut Response<B>, holder: Option<Holder>) -> Option<Confirming> {
    let head = response.headers_mut();
    let (mark, pieces) = (head.remove(MARK), head.remove(PIECES));
    let holder = holder?;
    let confirming = mark.map(|text| wait(&holder, text.as_bytes()));
    if let Some(len) = pieces {
        let len: Option<u64> = len.to_str().ok().and_then(|it| it.parse().ok());
        head.extend(len.map(|len| (CONTENT_LENGTH, len.into())));
        response.extensions_mut().insert(Pieces { holder, len });
    }
    confirming
}

/// A mark that cannot be read is never confirmed.
fn wait(holder: &Holder, text: &[u8]) -> Confirming {
    Mark::parse(text).map_or_else(|| std::future::ready(false).boxed(), &**holder)
}
