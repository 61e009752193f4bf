//! The cookies in which browsers carry a token.
//!
//! A browser sends several requests at once and keeps the cookie of the last response, which need
//! not be the newest. So cookies of different positions have different names. A response deletes
//! the cookies that came with its request, because its own cookie covers them. Together the cookies
//! cover everything that the browser has seen (INV-PROXY-4).

use hyper::HeaderMap;
use hyper::header::{self, HeaderValue};

use super::headers;
use super::token::Token;

/// LiteFS's cookie, and what the names of ours begin with.
const NAME: &str = "__txid";
/// Most names there are. Two positions share one if so many commits, or a multiple, are between them.
const MAX_NAMES: u32 = 64;
/// What a browser may have to send if it has a cookie of each name; some servers take no more than 8 KiB.
const ROOM: u64 = 4 << 10;

/// The tokens that came with a request, with the names of their cookies.
pub(super) fn tokens(request: &HeaderMap) -> impl Iterator<Item = (&str, &str)> {
    headers::cookies(request).filter(|(name, _)| name.starts_with(NAME))
}

/// Gives a browser a token for five minutes, in place of those that came with its request.
pub(super) fn replace(request: &HeaderMap, answer: &mut HeaderMap, token: &Token, text: &str) {
    let name = name_of(token, text);
    let mut add = |name: &str, text: &str, seconds: u32| {
        let cookie = format!("{name}={text}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax");
        // Made of a request's header and a token, it can be one.
        if let Ok(cookie) = HeaderValue::try_from(cookie) {
            answer.append(header::SET_COOKIE, cookie);
        }
    };
    if !text.is_empty() {
        add(&name, text, 300);
    }
    let others = tokens(request).filter(|(other, _)| *other != name);
    for (other, _) in others.take(MAX_NAMES as usize) {
        add(other, "", 0);
    }
}

fn name_of(token: &Token, text: &str) -> String {
    let names = (ROOM / (text.len() as u64).max(1)).clamp(2, MAX_NAMES.into());
    let commits = token
        .iter()
        .fold(0_u64, |sum, (_, seen)| sum.wrapping_add(seen.txid.0));
    format!("{NAME}_{}", commits % names)
}
