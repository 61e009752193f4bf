//! Carries gRPC calls, which need HTTP/2 at both ends and put their status into trailers.
//!
//! Nodes speak HTTP/1.1 to each other. There hyper sends only the trailers that the head has
//! announced (`Encoder::encode_trailers`), and gRPC announces none. So the primary packs all
//! trailers into one, and the client's node unpacks it.

use data_encoding::BASE64;
use hyper::HeaderMap;
use hyper::body::Body as _;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue, TRAILER};

use super::answer::Answer;
use super::headers::{append, list, names_in};

/// Marks a forwarded request as a gRPC call, and names the packed trailer of its response.
pub(super) const BETWEEN_NODES: HeaderName = HeaderName::from_static("litefs-grpc");

/// Returns whether a request has gRPC's content type. gRPC-Web is ordinary HTTP.
pub(super) fn is_call(request: &HeaderMap) -> bool {
    list(request, CONTENT_TYPE)
        .any(|kind| kind.split(['+', ';']).next() == Some("application/grpc"))
}

/// Prepares the program's response for the way to another node.
pub(super) fn pack(mut answer: Answer) -> Answer {
    if answer.body().is_end_stream() {
        return answer;
    }
    answer.headers_mut().remove(CONTENT_LENGTH);
    answer.headers_mut().insert(TRAILER, BETWEEN_NODES.into());
    answer.body_mut().map_trailers = Some(pack_trailers);
    answer
}

/// Undoes [`pack`].
pub(super) fn unpack(mut answer: Answer) -> Answer {
    if !names_in(answer.headers(), &TRAILER, BETWEEN_NODES.as_str()) {
        return answer;
    }
    answer.headers_mut().remove(TRAILER);
    answer.body_mut().map_trailers = Some(unpack_trailers);
    answer
}

fn pack_trailers(trailers: &HeaderMap) -> HeaderMap {
    let mut packed = HeaderMap::new();
    for (name, value) in trailers {
        let pair = format!("{name}:{}", BASE64.encode(value.as_bytes()));
        append(&mut packed, BETWEEN_NODES, &pair);
    }
    packed
}

fn unpack_trailers(packed: &HeaderMap) -> HeaderMap {
    let read = |pair: &str| -> Option<(HeaderName, HeaderValue)> {
        let (name, value) = pair.split_once(':')?;
        let value = BASE64.decode(value.as_bytes()).ok()?;
        Some((name.parse().ok()?, value.try_into().ok()?))
    };
    list(packed, BETWEEN_NODES).filter_map(read).collect()
}
