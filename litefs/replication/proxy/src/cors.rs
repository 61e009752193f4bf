//! Lets scripts of other sites use the proxy's headers, where the program admits the site.
//!
//! Browsers send no `SameSite=Lax` cookie for such scripts, so they carry the token in a header.

use hyper::HeaderMap;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS,
    ACCESS_CONTROL_REQUEST_HEADERS,
};

use super::headers::{CONSISTENCY, POSITION, append, list, names_in};

/// Takes the proxy's headers out of a preflight. Some programs refuse one with unknown headers.
pub(super) fn hide_from_program(request: &mut HeaderMap) {
    let (ours, theirs): (Vec<&str>, Vec<&str>) = list(request, ACCESS_CONTROL_REQUEST_HEADERS)
        .partition(|name| POSITION == *name || CONSISTENCY == *name);
    if ours.is_empty() {
        return;
    }
    let theirs = theirs.join(",");
    request.remove(ACCESS_CONTROL_REQUEST_HEADERS);
    if !theirs.is_empty() {
        append(request, ACCESS_CONTROL_REQUEST_HEADERS, &theirs);
    }
}

/// Adds the proxy's headers to those that the program allows and exposes.
pub(super) fn allow(request: &HeaderMap, answer: &mut HeaderMap) {
    if !answer.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN) {
        return;
    }
    let has_position = answer.contains_key(POSITION);
    let mut add = |header, name: &str| {
        if !names_in(answer, &header, name) {
            append(answer, header, name);
        }
    };
    for name in [POSITION, CONSISTENCY] {
        if names_in(request, &ACCESS_CONTROL_REQUEST_HEADERS, name.as_str()) {
            add(ACCESS_CONTROL_ALLOW_HEADERS, name.as_str());
        }
    }
    if has_position {
        add(ACCESS_CONTROL_EXPOSE_HEADERS, super::token::HEADER);
    }
}

#[cfg(test)]
mod tests {
    use super::super::headers::tests::headers;
    use super::*;

    #[test]
    fn the_program_alone_decides_which_sites_are_admitted() {
        let mut request = headers(&[("access-control-request-headers", "a,Litefs-Position,b")]);
        let mut answer = headers(&[("litefs-position", "x")]);
        allow(&request, &mut answer);
        assert_eq!(answer.len(), 1);
        hide_from_program(&mut request);
        assert_eq!(request[ACCESS_CONTROL_REQUEST_HEADERS], "a,b");
    }
}
