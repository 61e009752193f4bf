//! How a command proves its right to ask a node. The token comes from the environment, because
//! every user of a machine can read a command's flags.

use std::io;

use hyper::header::HeaderValue;

use litefs_net::Dialer;
use litefs_security::{SecurityError, read_text, read_variable, trusting};

/// Returns a command's dialer and its `Authorization`. A token is sent only by TLS.
pub(super) fn from_environment() -> io::Result<(Dialer, Option<HeaderValue>)> {
    let Some(token) = read_variable("LITEFS_TOKEN") else {
        return Ok((Dialer::Local, None));
    };
    let remedy = "set it to a file with the output of `litefs secret authority`";
    let path = read_variable("LITEFS_CA_FILE")
        .ok_or_else(|| io::Error::other(format!("LITEFS_TOKEN needs LITEFS_CA_FILE: {remedy}")))?;
    let config = read_text(path.as_ref())
        .map_err(SecurityError::from)
        .and_then(|pem| trusting(&pem))
        .map_err(|error| io::Error::other(format!("LITEFS_CA_FILE {path}: {error}: {remedy}")))?;
    let token = token.trim();
    let mut value = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| {
        io::Error::other("LITEFS_TOKEN is no token: set it to the output of `litefs token new`")
    })?;
    value.set_sensitive(true);
    Ok((Dialer::Tls(config), Some(value)))
}
