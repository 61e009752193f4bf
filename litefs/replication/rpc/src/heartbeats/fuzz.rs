//! Reads and writes frames in memory, for tests and for litefs/fuzz.

use std::io::Cursor;

use bytes::Bytes;
use futures_util::FutureExt as _;

use super::Frames;

/// Returns the messages up to the end of the bytes, or up to their first fault.
#[must_use]
pub fn received(bytes: &[u8]) -> Vec<Bytes> {
    let mut frames = Frames::new(tokio::io::join(bytes, tokio::io::sink()));
    std::iter::from_fn(|| frames.receive().now_or_never()?.ok()).collect()
}

/// Returns the frames of the messages, up to the first one that is refused.
#[must_use]
pub fn sent(messages: &[Bytes]) -> Vec<u8> {
    let mut frames = Frames::new(Cursor::new(Vec::new()));
    for message in messages {
        if !matches!(frames.send(message.clone()).now_or_never(), Some(Ok(()))) {
            break;
        }
    }
    frames.io.into_inner().into_inner()
}
