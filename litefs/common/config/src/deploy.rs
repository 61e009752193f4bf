//! Section `deploy`: the cluster knows its release, and migrates once for each.

use std::path::PathBuf;
use std::time::Duration;

use hyper::Uri;

use super::{ConfigError, Resolved, file};

const DEFAULT_START_TIMEOUT: Duration = Duration::from_secs(120);
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Section `deploy`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deploy {
    /// How long the server of a new release may take until it answers.
    pub start_timeout: Duration,
    /// The time from the platform's SIGTERM to its SIGKILL.
    pub stop_timeout: Duration,
    /// The files and directories whose contents name the release, if nothing else does.
    pub sources: Vec<PathBuf>,
    /// The key `release` names it.
    pub is_named: bool,
}

/// Checks the section, and adds it to the other settings.
pub(super) fn apply(file: file::Deploy, to: &mut Resolved) -> Result<(), ConfigError> {
    let Some(proxy) = to.proxy.as_mut().filter(|_| !to.exec.is_empty()) else {
        return Err(ConfigError::setting(
            "deploy",
            "litefs can deploy only a program that it starts, and whose requests it carries",
            "add the sections `exec` and `proxy`, or remove this one",
        ));
    };
    proxy.routing.check = check(file.check.as_deref().unwrap_or("/").trim())?;
    let time = |value: Option<super::duration::GoDuration>| value.and_then(|it| it.positive());
    to.lease.election.deploy = Some(Deploy {
        start_timeout: time(file.start_timeout).unwrap_or(DEFAULT_START_TIMEOUT),
        stop_timeout: time(file.stop_timeout).unwrap_or(DEFAULT_STOP_TIMEOUT),
        sources: file
            .sources
            .into_iter()
            .flatten()
            .map(PathBuf::from)
            .collect(),
        is_named: file.is_named,
    });
    Ok(())
}

fn check(text: &str) -> Result<Option<Uri>, ConfigError> {
    match text.parse::<Uri>() {
        _ if text.eq_ignore_ascii_case("connect") => Ok(None),
        Ok(uri) if text.starts_with('/') || uri.scheme().is_some() => Ok(Some(uri)),
        _ => Err(ConfigError::setting(
            "deploy.check",
            format!("`{text}` is not a page of the program"),
            "write a path such as /up, a URL such as https://example.com/up, or `connect`",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_check_is_a_path_a_url_or_a_connection() {
        assert_eq!(check("/up?x=1").unwrap().unwrap(), "/up?x=1");
        assert_eq!(
            check("https://shop.test/up").unwrap().unwrap().host(),
            Some("shop.test")
        );
        assert_eq!(check("Connect").unwrap(), None);
        for wrong in ["up", "", "/a b", "shop.test:80"] {
            assert!(
                check(wrong)
                    .unwrap_err()
                    .to_string()
                    .contains("deploy.check"),
                "{wrong}"
            );
        }
    }
}
