//! Puts marks between the bytes of a body or a WebSocket, and waits for them at the other end.
//!
//! | offset | length | field |
//! |---|---|---|
//! | 0 | 2 | *m*, little-endian |
//! | 2 | 4 | *n*, little-endian |
//! | 6 | *m* | a mark, which holds all that follows it: data, trailers and the end |
//! | 6 + *m* | *n* | data |
//!
//! The voter does not read ahead. Later marks are confirmed while their bytes wait in the
//! connection.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt as _;
use hyper::body::{Body, Frame, SizeHint};

use super::mark::MAX_LEN;
use super::{Holder, MarkText, wait};
use litefs_base::output::Confirming;

const LENGTHS_LEN: usize = 6;
/// Shorter data is copied behind its mark, so that a message stays one packet.
const COPIED_LEN: usize = 1 << 10;

type BodyError = Box<dyn std::error::Error + Send + Sync>;
type Item = Result<Frame<Bytes>, BodyError>;

/// The primary's end.
#[derive(Default)]
pub struct Encoder {
    /// It follows the result of [`put`](Encoder::put). Boxed, because most streams are idle.
    pub rest: Option<Box<Item>>,
}

impl Encoder {
    /// Begins the piece for a frame of a body, or for its end.
    pub fn put(&mut self, mark: &MarkText, next: Option<Item>) -> Item {
        let data = next.as_ref().and_then(|it| it.as_ref().ok()?.data_ref());
        let mark_len = u16::try_from(mark.as_bytes().len())?.to_le_bytes();
        let data_len = u32::try_from(data.map_or(0, Bytes::len))?.to_le_bytes();
        let mut piece = [&mark_len[..], &data_len, mark.as_bytes()].concat();
        match data {
            Some(data) if data.len() <= COPIED_LEN => piece.extend_from_slice(data),
            _ => self.rest = next.map(Box::new),
        }
        Ok(Frame::data(piece.into()))
    }
}

/// Says, among the extensions of a response, that its body is in pieces.
#[derive(Clone)]
pub struct Pieces {
    pub(super) holder: Holder,
    /// The bytes of data that are to come, if that is known.
    pub len: Option<u64>,
}

impl Pieces {
    /// Returns the program's own body. It fails at a mark that is not confirmed.
    pub fn decode<B>(self, source: B) -> Decoder<B> {
        Decoder {
            pieces: self,
            source,
            unread: Bytes::new(),
            place: PieceState::Prefix(Vec::new()),
        }
    }
}

/// The voter's end.
pub struct Decoder<B> {
    pieces: Pieces,
    source: B,
    unread: Bytes,
    place: PieceState,
}

/// A place in a piece. The numbers are its bytes of data that are left.
enum PieceState {
    /// Has the bytes of the lengths and of the mark so far.
    Prefix(Vec<u8>),
    Waiting(Confirming, usize),
    Data(usize),
    Failed(&'static str),
}

/// Returns the lengths of the mark and of the data, once they have arrived.
fn lengths(prefix: &[u8]) -> Option<(usize, usize)> {
    let [a, b, data @ ..] = *prefix.first_chunk::<LENGTHS_LEN>()?;
    Some((
        u16::from_le_bytes([a, b]).into(),
        u32::from_le_bytes(data) as usize,
    ))
}

impl<B: Body<Data = Bytes, Error: Into<BodyError>> + Unpin> Body for Decoder<B> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        let Decoder {
            pieces,
            source,
            unread,
            place,
        } = self.get_mut();
        loop {
            *place = match place {
                PieceState::Failed(why) => return Poll::Ready(Some(Err((*why).into()))),
                PieceState::Waiting(confirming, len) => match ready!(confirming.poll_unpin(cx)) {
                    true => PieceState::Data(*len),
                    false => {
                        PieceState::Failed("no majority has confirmed what the program could see")
                    }
                },
                PieceState::Data(0) => PieceState::Prefix(Vec::new()),
                _ if unread.is_empty() => {
                    // An empty rest still keeps its buffer.
                    *unread = Bytes::new();
                    let next = ready!(Pin::new(&mut *source).poll_frame(cx));
                    let is_between = matches!(place, PieceState::Prefix(it) if it.is_empty());
                    match next.transpose().map_err(Into::into)?.map(Frame::into_data) {
                        Some(Ok(data)) => {
                            *unread = data;
                            continue;
                        }
                        Some(Err(trailers)) if is_between => {
                            return Poll::Ready(Some(Ok(trailers)));
                        }
                        None if is_between => return Poll::Ready(None),
                        _ => PieceState::Failed("the primary's response ends within a piece"),
                    }
                }
                PieceState::Data(len) => {
                    let data = unread.split_to(unread.len().min(*len));
                    *len -= data.len();
                    pieces.len = pieces.len.map(|it| it.saturating_sub(data.len() as u64));
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                PieceState::Prefix(prefix) => {
                    let lacking = LENGTHS_LEN + lengths(prefix).map_or(0, |it| it.0) - prefix.len();
                    prefix.extend_from_slice(&unread.split_to(lacking.min(unread.len())));
                    match lengths(prefix) {
                        Some((0, len)) => PieceState::Data(len),
                        Some((mark_len, _)) if mark_len > MAX_LEN => {
                            PieceState::Failed("a mark is too long")
                        }
                        Some((mark_len, len)) if prefix.len() == LENGTHS_LEN + mark_len => {
                            PieceState::Waiting(wait(&pieces.holder, &prefix[LENGTHS_LEN..]), len)
                        }
                        _ => continue,
                    }
                }
            };
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.pieces
            .len
            .map(SizeHint::with_exact)
            .unwrap_or_default()
    }
}
