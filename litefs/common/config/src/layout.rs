//! `lease.layout`, `lease.home` and `release`: the settings that decide which candidates vote.

use super::ConfigError;

/// How the primary gives the votes out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Layout {
    /// As many candidates as possible vote.
    #[default]
    All,
    /// Three near regions vote, and the primary has a home.
    Near {
        /// The first home. If it is empty, that is the primary's region.
        home: String,
    },
}

impl Layout {
    pub(super) fn parse(text: Option<&str>, home: Option<&str>) -> Result<Layout, ConfigError> {
        let home = home.unwrap_or_default().trim().to_owned();
        match text
            .unwrap_or_default()
            .trim()
            .to_ascii_lowercase()
            .as_str()
        {
            "near" => Ok(Layout::Near { home }),
            "all" => Ok(Layout::All),
            "" if home.is_empty() => Ok(Layout::All),
            "" => Err(ConfigError::setting(
                "lease.home",
                "only the layout `near` has a home",
                "add `layout: near` beside it, or remove it",
            )),
            other => Err(ConfigError::setting(
                "lease.layout",
                format!("`{other}` is not a choice"),
                "write near or all",
            )),
        }
    }
}

/// Returns the key `release`, or else the machine's image (Fly's "Machine runtime environment").
/// One image may be named with and without its digest, so a tag counts alone.
pub(super) fn release(key: Option<String>, image: Option<&str>) -> Option<String> {
    let image = image.map(|image| match image.split_once('@') {
        Some((tagged, _)) if tagged.rfind(':') > tagged.rfind('/') => tagged,
        _ => image,
    });
    let mut names = key.into_iter().chain(image.map(str::to_owned));
    names.find(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_vote_unless_the_file_says_near() {
        let home = "lhr".to_owned();
        assert_eq!(Layout::parse(None, Some("")).unwrap(), Layout::All);
        assert_eq!(
            Layout::parse(Some("Near"), Some("lhr ")).unwrap(),
            Layout::Near { home }
        );
        assert!(
            Layout::parse(None, Some("lhr")).is_err() && Layout::parse(Some("far"), None).is_err()
        );
    }

    #[test]
    fn the_release_is_the_key_or_else_the_image() {
        for (key, image, want) in [
            ("7", "r/app:v1", Some("7")),
            ("", "r/app:v1@sha256:ab", Some("r/app:v1")),
            ("", "r:1/app@sha256:ab", Some("r:1/app@sha256:ab")),
            ("", "", None),
        ] {
            assert_eq!(release(Some(key.into()), Some(image)).as_deref(), want);
        }
    }
}
