//! Recognises responses that shared caches keep. They must carry no client's token.

use std::time::{Duration, UNIX_EPOCH};

use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, CACHE_CONTROL, EXPIRES, SET_COOKIE};

use super::headers::list;

/// Returns whether a shared cache may give a response to other clients (RFC 9111, 3 and 4.2.1).
pub(super) fn is_shared(request: &HeaderMap, answer: &HeaderMap, now_ms: i64) -> bool {
    if !answer.contains_key(CACHE_CONTROL) && !answer.contains_key(EXPIRES) {
        return false;
    }
    let directive = |name: &str| {
        list(answer, CACHE_CONTROL)
            .map(|word| word.split_once('=').unwrap_or((word, "")))
            .find(|(found, _)| found.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim_matches('"'))
    };
    let has = |name: &str| directive(name).is_some();
    if has("public") || has("s-maxage") {
        return true;
    }
    let is_personal = request.contains_key(AUTHORIZATION) || answer.contains_key(SET_COOKIE);
    if is_personal || has("private") || has("no-store") || has("no-cache") {
        return false;
    }
    if let Some(seconds) = directive("max-age") {
        return seconds.parse::<u64>().is_ok_and(|seconds| seconds > 0);
    }
    let now = UNIX_EPOCH + Duration::from_millis(now_ms.unsigned_abs());
    let expires = answer.get(EXPIRES).and_then(|value| value.to_str().ok());
    expires.is_some_and(|text| httpdate::parse_http_date(text).is_ok_and(|at| at > now))
}

#[cfg(test)]
mod tests {
    use super::super::headers::tests::headers;
    use super::*;

    const IN_2001: i64 = 1_000_000_000_000;

    #[test]
    fn a_response_is_shared_if_it_stays_fresh_and_is_not_personal() {
        let control = |value| ("cache-control", value);
        let later = ("expires", "Thu, 31 Dec 2037 23:55:55 GMT");
        for (answer, want) in [
            (&[][..], false),
            (&[control("public")], true),
            (&[control("S-MaxAge=1")], true),
            (&[control("max-age=31536000, immutable")], true),
            (&[control("max-age=60, private")], false),
            (&[control("max-age=60"), control("no-cache")], false),
            (&[control("max-age=60"), ("set-cookie", "a=b")], false),
            (&[later], true),
            (&[later, control("max-age=0")], false),
            (&[later, control("no-store")], false),
            (&[("expires", "Thu, 19 Nov 1981 08:52:00 GMT")], false),
            (&[("expires", "0")], false),
        ] {
            let found = is_shared(&HeaderMap::new(), &headers(answer), IN_2001);
            assert_eq!(found, want, "{answer:?}");
        }
        let request = headers(&[("authorization", "Bearer x")]);
        assert!(!is_shared(&request, &headers(&[later]), IN_2001));
    }
}
