//! Reads a connection without a buffer of its own.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::{Buf as _, Bytes};
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use tokio::io::{AsyncRead, ReadBuf};

use crate::memory_budget::{Claim, NARROW_LEN, Part, Use};

/// A longer read would widen the connection's `ReadLimit` for good.
const READ_LEN: usize = NARROW_LEN - 1;
/// The read of a client for which there is no room.
const LEAST_LEN: usize = 1 << 10;

/// Bytes as they arrive. No chunk is empty.
pub type Chunks = BoxStream<'static, io::Result<Bytes>>;

struct Counted {
    bytes: Vec<u8>,
    _memory: Option<Part>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Each chunk counts until it is dropped. It counts twice, because TLS keeps a copy.
pub fn read_chunks(
    mut io: impl AsyncRead + Unpin,
    claim: Option<Arc<Claim>>,
) -> impl Stream<Item = io::Result<Bytes>> + Unpin {
    stream::poll_fn(move |cx| {
        let has_room = (claim.as_ref()).is_none_or(|it| it.has_room(Use::ReadAhead, 2 * READ_LEN));
        let mut space = [MaybeUninit::uninit(); READ_LEN];
        let mut read = ReadBuf::uninit(&mut space[..if has_room { READ_LEN } else { LEAST_LEN }]);
        ready!(Pin::new(&mut io).poll_read(cx, &mut read))?;
        let len = read.filled().len();
        let chunk = || Counted {
            bytes: read.filled().to_vec(),
            _memory: claim.as_ref().map(|it| it.add(Use::ReadAhead, 2 * len)),
        };
        Poll::Ready((len > 0).then(|| Ok(Bytes::from_owner(chunk()))))
    })
}

/// A place in the chunked coding (RFC 9112, 7.1).
#[derive(Clone, Copy)]
enum ChunkState {
    Size(Option<usize>),
    RestOfLine(usize),
    /// So many bytes are left. The end of a line follows them.
    Data(usize),
    End,
}

impl ChunkState {
    fn after(self, byte: u8) -> Option<ChunkState> {
        use ChunkState::{Data, End, RestOfLine, Size};
        Some(match (self, byte) {
            (Size(Some(len)), b'\r' | b';' | b' ' | b'\t') => RestOfLine(len),
            (Size(len), _) => {
                let digit = char::from(byte).to_digit(16)? as usize;
                Size(Some(len.unwrap_or(0).checked_mul(16)? + digit))
            }
            (RestOfLine(0), b'\n') => End,
            (RestOfLine(len), b'\n') => Data(len),
            (RestOfLine(_), _) | (Data(0), b'\r') => self,
            (Data(0), b'\n') => Size(None),
            (Data(_) | End, _) => return None,
        })
    }
}

/// Removes the chunked coding. It ends at the last chunk, and reads no trailers.
pub(super) fn decode_chunked(
    mut coded: impl Stream<Item = io::Result<Bytes>> + Unpin + Send + 'static,
) -> Chunks {
    let (mut place, mut rest) = (ChunkState::Size(None), Bytes::new());
    let broken = || io::Error::other("the chunks of an event stream are broken");
    Box::pin(stream::poll_fn(move |cx| {
        loop {
            match place {
                ChunkState::End => return Poll::Ready(None),
                _ if rest.is_empty() => {
                    // An empty rest still keeps its buffer.
                    rest = Bytes::new();
                    rest = ready!(coded.poll_next_unpin(cx)).ok_or_else(broken)??;
                }
                ChunkState::Data(len @ 1..) => {
                    let data = rest.split_to(len.min(rest.len()));
                    place = ChunkState::Data(len - data.len());
                    return Poll::Ready(Some(Ok(data)));
                }
                _ => place = place.after(rest.get_u8()).ok_or_else(broken)?,
            }
        }
    }))
}
