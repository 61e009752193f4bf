//! The URL of a backup. It has the form of Litestream's replica URLs, and never holds a secret.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use percent_encoding::percent_decode_str;

const FORMS: &str =
    "write s3://BUCKET/PATH, gs://BUCKET/PATH, abs://ACCOUNT@CONTAINER/PATH or file:///DIRECTORY";

/// Where a backup is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    text: String,
    place: StoreAddress,
}

/// The directory or the bucket that a URL names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreAddress {
    /// An absolute path on this machine.
    Directory(PathBuf),
    /// An object store.
    Bucket(Bucket),
}

/// The API of a bucket's server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// Amazon S3, or a compatible store.
    S3,
    /// Google Cloud Storage.
    Google,
    /// Azure Blob Storage.
    Azure,
}

/// A path in a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bucket {
    /// The service that the URL's scheme names.
    pub service: Service,
    /// The bucket, or Azure's container.
    pub name: String,
    /// Without a slash at either end.
    pub path: String,
    /// Azure's storage account.
    pub account: Option<String>,
    /// The server's URL, as [`endpoint`] returns it.
    pub endpoint: Option<String>,
    /// S3's region.
    pub region: Option<String>,
}

impl Location {
    /// Returns what the URL names.
    #[must_use]
    pub fn place(&self) -> &StoreAddress {
        &self.place
    }

    /// Returns the directory of a `file://` URL.
    #[must_use]
    pub fn directory(&self) -> Option<&Path> {
        match &self.place {
            StoreAddress::Directory(path) => Some(path),
            StoreAddress::Bucket(_) => None,
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl FromStr for Location {
    type Err = String;

    /// An error quotes no part of the URL that may be a secret.
    fn from_str(text: &str) -> Result<Location, String> {
        let text = text.trim();
        let Some((scheme, rest)) = text.split_once("://") else {
            return Err(format!("this is no URL: {FORMS}"));
        };
        let place = match scheme.to_ascii_lowercase().as_str() {
            "file" if rest.starts_with('/') => StoreAddress::Directory(decode(rest).into()),
            "file" => return Err("the path must be absolute: write file:///DIRECTORY".into()),
            "s3" => StoreAddress::Bucket(Bucket::parse(Service::S3, rest)?),
            "gs" | "gcs" => StoreAddress::Bucket(Bucket::parse(Service::Google, rest)?),
            "abs" | "az" | "azure" => StoreAddress::Bucket(Bucket::parse(Service::Azure, rest)?),
            "http" | "https" => {
                return Err(format!(
                    "{FORMS}; the address of an S3 server goes behind it, as ?endpoint=https://HOST"
                ));
            }
            _ => return Err(format!("litefs knows no such store: {FORMS}")),
        };
        let text = text.to_owned();
        Ok(Location { text, place })
    }
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

impl Bucket {
    fn parse(service: Service, rest: &str) -> Result<Bucket, String> {
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (account, name) = match host.split_once('@') {
            Some((account, name)) if service == Service::Azure => (Some(account), name),
            _ => (None, host),
        };
        let is_name = |name: &str| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
            !name.is_empty() && name.chars().all(is_allowed)
        };
        if !is_name(name) || !account.is_none_or(is_name) {
            return Err(format!(
                "the bucket's name is missing or not valid: {FORMS}, and put the credentials into \
                 the environment"
            ));
        }
        let path = decode(path);
        let parts = Vec::from_iter(path.split('/').filter(|part| !part.is_empty()));
        if parts.contains(&"..") || parts.contains(&".") || path.contains(char::is_control) {
            return Err("the path must have no `.`, `..` or control characters".into());
        }
        let mut bucket = Bucket {
            service,
            name: name.to_owned(),
            path: parts.join("/"),
            account: account.map(str::to_owned),
            endpoint: None,
            region: None,
        };
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let value = Some(decode(value)).filter(|value| !value.is_empty());
            match key.to_ascii_lowercase().replace('-', "").as_str() {
                "endpoint" if service != Service::Google => {
                    bucket.endpoint = value.as_deref().map(endpoint).transpose()?;
                }
                "region" if service == Service::S3 => bucket.region = value,
                // Litestream's URLs have this for what litefs always does.
                "forcepathstyle" if value.as_deref() == Some("true") => {}
                _ => {
                    return Err(format!(
                        "`{key}` is no parameter here: s3:// takes `endpoint` and `region`, and \
                         abs:// takes `endpoint`"
                    ));
                }
            }
        }
        Ok(bucket)
    }
}

/// Checks the address of a server. One without a scheme means HTTPS.
///
/// # Errors
/// The text is no HTTP or HTTPS URL with a host, or it has credentials.
pub fn endpoint(text: &str) -> Result<String, String> {
    let text = match text.contains("://") {
        true => text.trim_end_matches('/').to_owned(),
        false => format!("https://{}", text.trim_end_matches('/')),
    };
    let is_sound = text.parse::<http::Uri>().is_ok_and(|uri| {
        matches!(uri.scheme_str(), Some("http" | "https"))
            && uri.host().is_some_and(|host| !host.is_empty())
    });
    match is_sound && !text.contains('@') {
        true => Ok(text),
        false => Err("the endpoint is not valid: write https://HOST or http://HOST:PORT".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket(text: &str) -> Bucket {
        match text.parse::<Location>().unwrap().place {
            StoreAddress::Bucket(bucket) => bucket,
            StoreAddress::Directory(_) => panic!("{text}"),
        }
    }

    #[test]
    fn slashes_blanks_and_the_case_of_the_scheme_do_not_matter() {
        for text in ["s3://b/x/y", " S3://b/x/y/\r\n", "s3://b//x//y?"] {
            assert_eq!(bucket(text), bucket("s3://b/x/y"));
        }
        assert_eq!(bucket("s3://b/").path, "");
        let location: Location = "file:///a%20b/c d".parse().unwrap();
        assert_eq!(location.directory(), Some(Path::new("/a b/c d")));
    }

    #[test]
    fn a_url_names_its_server_region_and_account() {
        let found = bucket("s3://b/x?endpoint=fly.storage.tigris.dev&region=auto");
        let endpoint = found.endpoint.as_deref();
        assert_eq!(endpoint, Some("https://fly.storage.tigris.dev"));
        assert_eq!(found.region.as_deref(), Some("auto"));
        assert_eq!(bucket("abs://me@box/x").account.as_deref(), Some("me"));
    }

    #[test]
    fn a_wrong_url_is_refused_without_its_secret() {
        for text in [
            "/dir",
            "file://dir",
            "s3://",
            "s3://key:hunter2@b/x",
            "s3://b/../x",
            "s3://b/x?secret=hunter2",
            "s3://b/x?endpoint=ftp://h",
            "s3://b/x?endpoint=https://u:hunter2@h",
            "https://u:hunter2@h/b",
        ] {
            let error = text.parse::<Location>().unwrap_err();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
