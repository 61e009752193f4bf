//! Gives litefs/fuzz access to the reader of pieces and marks.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;

use super::{Holder, Mark, Pieces};

/// Decodes a body that arrives in reads of `read_len` bytes. Marks of the epoch zero are lost.
/// Returns the data that a client gets, and whether it looks complete.
///
/// # Panics
/// If a mark does not survive a round trip.
#[must_use]
pub fn decode(body: &[u8], read_len: usize) -> (Vec<u8>, bool) {
    let holder: Holder = Arc::new(|mark| {
        if let Some(text) = mark.to_text() {
            assert_eq!(Mark::parse(text.as_bytes()).as_ref(), Some(&mark));
        }
        std::future::ready(mark.epoch > 0).boxed()
    });
    let frame = |read| Ok::<_, Infallible>(Frame::data(Bytes::copy_from_slice(read)));
    let reads = StreamBody::new(stream::iter(body.chunks(read_len).map(frame)));
    let (mut decoder, mut data) = (Pieces { holder, len: None }.decode(reads), Vec::new());
    loop {
        match decoder.frame().now_or_never().flatten() {
            Some(Ok(frame)) => data.extend(frame.into_data().unwrap_or_default()),
            end => return (data, end.is_none()),
        }
    }
}
