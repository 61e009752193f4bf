//! The cookies in which browsers carry a token.
//!
//! A browser sends several requests at once and keeps the cookie of the last response, which need
//! not be the newest. So cookies of different positions have different names. A response deletes
//! the cookies that came with its request, because its own cookie covers them. Together the cookies
//! cover everything that the browser has seen (INV-PROXY-4).

use hyper::HeaderMap;
use hyper::header::{self, HeaderValue};

use super::headers;
use super::sessions::HOME;
use super::streams::COOKIE_PREFIX;
use super::token::{ISSUED_LEN, Token};

/// LiteFS's cookie, and what the names of ours begin with.
const NAME: &str = "__txid";
/// Most names there are. Two positions share one if so many commits, or a multiple, are between
/// them.
const MAX_NAMES: u32 = 64;
/// What a browser may have to send if it has a cookie of each name; some servers take no more than
/// 8 KiB.
const ROOM: u64 = 4 << 10;
/// Bytes of a response's head for the token, which stands there twice, and for deleted cookies.
/// Names, attributes and the cookie of a session's home take the rest of 1 KiB. nginx refuses a
/// head above `proxy_buffer_size`, which is 4 KiB by default.
const HEAD_ROOM: usize = 765;

/// Returns whether a cookie of this name carries a token.
pub(super) fn has_token(name: &str) -> bool {
    name.starts_with(NAME) && !name.starts_with(COOKIE_PREFIX)
}

/// Takes the proxy's cookies out of a request for the program.
pub(super) fn hide_from_program(request: &mut HeaderMap) {
    let is_ours = |pair: &[u8]| {
        [NAME, HOME]
            .iter()
            .any(|name| pair.starts_with(name.as_bytes()))
    };
    if !headers::raw_cookies(request).any(is_ours) {
        return;
    }
    let theirs = headers::raw_cookies(request).filter(|pair| !is_ours(pair));
    let theirs = theirs.collect::<Vec<_>>().join(&b"; "[..]);
    match HeaderValue::try_from(theirs) {
        Ok(value) if !value.is_empty() => request.insert(header::COOKIE, value),
        _ => request.remove(header::COOKIE),
    };
}

/// A token as a response carries it.
pub(super) struct Issued {
    /// The value of `Litefs-Position`, unless it would be empty or too long.
    pub(super) position: Option<HeaderValue>,
    text_len: usize,
    name: String,
    cookie: Option<HeaderValue>,
}

impl Issued {
    pub(super) fn new(token: &Token, is_write: bool) -> Issued {
        let text = token.to_text();
        let (name, text_len) = (name_of(token, &text, is_write), text.len());
        let attributes = "; Path=/; Max-Age=300; HttpOnly; SameSite=Lax";
        let cookie = HeaderValue::try_from([&name, "=", &text, attributes].concat());
        let position = HeaderValue::try_from(text).ok();
        Issued {
            position: position.filter(|_| (1..=ISSUED_LEN).contains(&text_len)),
            text_len,
            name,
            cookie: cookie.ok().filter(|_| text_len > 0),
        }
    }

    /// Gives a browser the token for five minutes, in place of those that came with its request. If
    /// there is no room to delete them all, later responses delete the others.
    pub(super) fn replace_cookies(&self, request: &HeaderMap, answer: &mut HeaderMap) {
        if let Some(cookie) = &self.cookie {
            answer.append(header::SET_COOKIE, cookie.clone());
        }
        let mut room = HEAD_ROOM.saturating_sub(2 * self.text_len);
        let names = headers::cookies(request).map(|(name, _)| name);
        for other in names.filter(|name| has_token(name) && *name != self.name) {
            let cookie = format!("{other}=; Path=/; Max-Age=0");
            // The name is from a request's header, so the value is valid.
            if let Some(left) = room.checked_sub("set-cookie: \r\n".len() + cookie.len())
                && let Ok(cookie) = HeaderValue::try_from(cookie)
            {
                room = left;
                answer.append(header::SET_COOKIE, cookie);
            }
        }
    }
}

fn name_of(token: &Token, text: &str, is_write: bool) -> String {
    let names = (ROOM / (text.len() as u64).max(1)).clamp(2, MAX_NAMES.into());
    let commits = token
        .iter()
        .fold(0_u64, |sum, (_, seen)| sum.wrapping_add(seen.txid.0));
    let number = match token.rest {
        None => commits % names,
        // Such tokens share names by chance. A late read must not replace the cookie of a write.
        Some(rest) => {
            commits.wrapping_add(rest.nanos / 1000) % (names / 2) * 2 + u64::from(is_write)
        }
    };
    format!("{NAME}_{number}")
}
