//! Tells a browser that keeps the proxy's cookie from other clients.
//!
//! Such a browser has written nothing lately if it has no token. Any other client may have dropped
//! the token of its last write. The headers are those of the W3C's Fetch Metadata Request Headers.

use hyper::HeaderMap;
use hyper::header::{ACCEPT, COOKIE, HeaderValue, USER_AGENT};

use super::headers::names_in;

/// Returns whether a request would have the proxy's cookie, if its client had got one.
pub(super) fn keeps_cookies(request: &HeaderMap) -> bool {
    let value = |name: &str| request.get(name).map(HeaderValue::as_bytes);
    match (value("sec-fetch-site"), value("sec-fetch-dest")) {
        // A script may omit cookies (`credentials` in the Fetch Standard). It does so by default
        // for another origin of its site.
        (Some(b"same-origin" | b"same-site"), Some(b"empty")) => request.contains_key(COOKIE),
        (Some(b"same-origin" | b"same-site" | b"none"), _) => true,
        // From another site, only a link carries a cookie with `SameSite=Lax`.
        (Some(_), Some(destination)) => destination == b"document",
        (Some(_), None) => value("sec-fetch-mode") == Some(b"navigate"),
        // Browsers send those headers only by HTTPS. Java's `HttpURLConnection` accepts HTML too.
        (None, _) => {
            names_in(request, &ACCEPT, "text/html")
                && value(USER_AGENT.as_str()).is_none_or(|agent| agent.starts_with(b"Mozilla/"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::headers::tests::headers;
    use super::*;

    #[test]
    fn only_a_browser_that_would_send_the_cookie_counts() {
        let site = |value| ("sec-fetch-site", value);
        let destination = |value| ("sec-fetch-dest", value);
        let (html, script) = (("accept", "text/html,*/*;q=0.8"), destination("empty"));
        for (request, want) in [
            (&[][..], false),
            (&[("accept", "*/*"), ("sec-fetch-mode", "cors")], false),
            (&[html], true),
            (&[html, ("user-agent", "Mozilla/5.0")], true),
            (&[html, ("user-agent", "Java/21")], false),
            (&[site("none"), destination("document")], true),
            (&[site("same-origin"), destination("image")], true),
            (&[site("same-origin"), script, ("cookie", "a=b")], true),
            (&[site("same-origin"), script], false),
            (&[site("same-site"), script], false),
            (&[site("cross-site"), destination("document")], true),
            (&[site("cross-site"), destination("iframe"), html], false),
            (&[site("cross-site"), script, ("cookie", "a=b")], false),
            (&[site("cross-site"), html], false),
        ] {
            assert_eq!(keeps_cookies(&headers(request)), want, "{request:?}");
        }
    }
}
