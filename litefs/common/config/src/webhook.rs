//! `incidents.webhook`: the address that is told of incidents.

use hyper::Uri;

use super::{ConfigError, file};

/// An empty value switches the webhook off, so it may name a variable that is not always set. An
/// error does not repeat the address, because its path is a secret.
pub(super) fn from_file(file: file::Incidents) -> Result<Option<Uri>, ConfigError> {
    let text = file.webhook.unwrap_or_default();
    if text.trim().is_empty() {
        return Ok(None);
    }
    let refuse = |problem, remedy| Err(ConfigError::setting("incidents.webhook", problem, remedy));
    let is_web = |url: &Uri| matches!(url.scheme_str(), Some("http" | "https"));
    match text.trim().parse::<Uri>().ok().filter(is_web) {
        Some(url) if url.authority().is_some_and(|it| it.as_str().contains('@')) => refuse(
            "the address has a user name",
            "put the secret into its path or query",
        ),
        Some(url) if url.host().is_some_and(|host| !host.is_empty()) => Ok(Some(url)),
        _ => refuse(
            "it is no web address",
            "write https://HOST/PATH, without blanks",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Option<String>, String> {
        let webhook = Some(text.to_owned());
        let url = from_file(file::Incidents { webhook }).map_err(|error| error.to_string())?;
        Ok(url.map(|url| url.to_string()))
    }

    #[test]
    fn an_address_is_taken_as_people_paste_it_and_an_error_keeps_its_secret() {
        assert_eq!(parse(" "), Ok(None));
        let url = Some("https://chat.example/T0/sEcret".to_owned());
        assert_eq!(parse(" HTTPS://chat.example/T0/sEcret\r\n"), Ok(url));
        for bad in [
            "chat.example/sEcret",
            "ftp://h/sEcret",
            "https://u:sEcret@h/",
            "http://h/sEcret x",
        ] {
            assert!(!parse(bad).unwrap_err().contains("sEcret"), "{bad}");
        }
    }
}
