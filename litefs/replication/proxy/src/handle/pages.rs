//! Remembers the program's last responses to GETs, which `litefs doctor` compares between nodes.
//!
//! Only requests of clients count. No request is repeated for this.

use hyper::{HeaderMap, Method, StatusCode, header};
use parking_lot::Mutex;

use crate::inbound::Inbound;
use crate::sessions::programs_cookies;
use litefs_rpc::behaviour::{Page, STEADY_GAP_MS, digest};

const MAX_PAGE_COUNT: usize = 64;
/// Further responses would only take the place of those of the same second.
const MAX_PER_SECOND: usize = 4 * MAX_PAGE_COUNT;
/// A header may choose the response if its name has one of these parts.
const CHOOSING: [&str; 4] = ["accept", "auth", "key", "token"];

#[derive(Default)]
pub(crate) struct Pages {
    /// The oldest is the first. A leaf lock.
    last: Mutex<Vec<Page>>,
    /// The first path with an id at which a POST of another node was not found.
    pub(crate) missed_post: std::sync::OnceLock<String>,
    /// A second since 1970, and the count of its responses. A leaf lock.
    counted: Mutex<(i64, usize)>,
}

impl Pages {
    pub(crate) fn all(&self) -> Vec<Page> {
        self.last.lock().clone()
    }

    /// Counts a response, and returns how many its second has had.
    fn count_at(&self, at_ms: i64) -> usize {
        let (second, count) = &mut *self.counted.lock();
        if std::mem::replace(second, at_ms / 1000) != *second {
            *count = 0;
        }
        *count += 1;
        *count
    }

    pub(super) fn note(&self, inbound: &Inbound, status: StatusCode, lag_ms: Option<i64>) {
        let is_id = |it: &str| it.len() >= 12 && it.contains(|c: char| c.is_ascii_digit());
        if matches!(status.as_u16(), 404 | 410)
            && inbound.method == Method::POST
            && inbound.via.entry.is_some()
            && inbound.path.as_str().split(['/', '?', '&', '=']).any(is_id)
        {
            (self.missed_post).get_or_init(|| inbound.path.path().to_owned());
        }
        let Some(status) = comparable(status).filter(|_| inbound.method == Method::GET) else {
            return;
        };
        let at_ms = litefs_base::clock::wall_ms();
        if self.count_at(at_ms) > MAX_PER_SECOND {
            return;
        }
        // Observers see the digest, and could guess a password with it.
        let credentials = inbound.headers.get(header::AUTHORIZATION);
        if credentials.is_some_and(|it| it.as_bytes().to_ascii_lowercase().starts_with(b"basic")) {
            return;
        }
        let request = identity(inbound.path.as_str(), &inbound.headers);
        let mut last = self.last.lock();
        let former = last.iter().position(|page| page.request == request);
        let former = former.map(|index| last.remove(index));
        let steady_ms = (former.as_ref()).map_or(0, |it| steady_ms(it, status, at_ms, lag_ms));
        let changed_ms = match former {
            Some(former) if former.status != status => at_ms,
            Some(former) => former.changed_ms,
            None => 0,
        };
        if last.len() == MAX_PAGE_COUNT {
            last.remove(0);
        }
        last.push(Page {
            request,
            path: inbound.path.path().chars().take(64).collect(),
            status,
            at_ms,
            changed_ms,
            steady_ms,
        });
    }
}

/// Returns [`Page::steady_ms`] for the response after `former`.
fn steady_ms(former: &Page, status: u16, at_ms: i64, lag_ms: Option<i64>) -> i64 {
    let pause_ms = at_ms - former.at_ms;
    let is_near = lag_ms.is_some_and(|lag_ms| (0..STEADY_GAP_MS).contains(&(pause_ms + lag_ms)));
    match is_near && former.status == status {
        true => former.steady_ms + pause_ms,
        false => 0,
    }
}

/// Returns the status, unless it depends on the client's cache or on the node's load.
fn comparable(status: StatusCode) -> Option<u16> {
    match status.as_u16() {
        206 | 304 => Some(200),
        ..200 | 408 | 412 | 416 | 429 | 500.. => None,
        status => Some(status),
    }
}

/// Returns a digest that is the same for the same request at any node.
fn identity(url: &str, headers: &HeaderMap) -> u32 {
    let host = headers
        .get(header::HOST)
        .map_or(&[][..], |it| it.as_bytes());
    let host = host.split(|byte| *byte == b':').next().unwrap_or_default();
    let cookies = programs_cookies(headers);
    let choosing = (headers.iter())
        .filter(|(name, _)| CHOOSING.iter().any(|part| name.as_str().contains(part)))
        .map(|(_, value)| value.as_bytes());
    // A sum does not depend on the order.
    (cookies.chain(choosing).map(|part| digest([part])))
        .fold(digest([url.as_bytes(), host]), u32::wrapping_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_the_same_only_with_the_same_url_and_credentials() {
        let of = |url, pairs: &[(&'static str, &str)]| {
            let pairs = (pairs.iter()).map(|(name, value)| (name.parse(), value.parse()));
            let headers = pairs.map(|(name, value)| (name.unwrap(), value.unwrap()));
            identity(url, &HeaderMap::from_iter(headers))
        };
        let plain = of("/", &[("host", "a:8080")]);
        assert_eq!(plain, of("/", &[("host", "a:81"), ("cookie", "__txid=1")]));
        assert_ne!(plain, of("/?page=2", &[("host", "a")]));
        for other in ["cookie", "authorization", "x-api-key"] {
            assert_ne!(plain, of("/", &[("host", "a"), (other, "id=1")]));
        }
    }

    #[test]
    fn a_status_is_steady_until_a_change_a_pause_or_a_lag() {
        let former = Page {
            status: 200,
            steady_ms: 7000,
            ..Page::default()
        };
        for (status, at_ms, lag_ms, wanted) in [
            (200, 500, Some(0), 7500),
            (401, 500, Some(0), 0),
            (200, 5000, Some(0), 0),
            (200, 500, Some(5000), 0),
            (200, 500, None, 0),
        ] {
            assert_eq!(steady_ms(&former, status, at_ms, lag_ms), wanted);
        }
    }
}
