//! The section `files`.

use litefs_base::{DbPattern, FilePatterns};

use super::{ConfigError, file};

/// Each write in the mount is compared with all of them.
const MAX_PATTERN_COUNT: usize = 100;

/// Returns `None` if no file is replicated.
///
/// The default is the whole mount if there are places, or a program behind the proxy that may write
/// wherever it runs. On another replica, a program could then not even open a database before the
/// primary has made it.
pub(crate) fn from_file(
    file: file::Files,
    has_program: bool,
) -> Result<Option<FilePatterns>, ConfigError> {
    let except = patterns("files.except", file.except.unwrap_or_default())?;
    let usual = || Vec::from_iter((has_program || !except.is_empty()).then(|| "**".to_owned()));
    let paths = patterns("files.paths", file.paths.unwrap_or_else(usual))?;
    if paths.is_empty() && !except.is_empty() {
        let remedy = "remove it, or files.except";
        return Err(ConfigError::setting("files.paths", "it is empty", remedy));
    }
    Ok((!paths.is_empty()).then_some(FilePatterns { paths, except }))
}

fn patterns(key: &'static str, texts: Vec<String>) -> Result<Vec<DbPattern>, ConfigError> {
    if texts.len() > MAX_PATTERN_COUNT {
        let problem = format!("it has more than {MAX_PATTERN_COUNT} patterns");
        return Err(ConfigError::setting(key, problem, "name directories"));
    }
    let parse = |text: &String| {
        let plain = text.strip_prefix("./").unwrap_or(text);
        (plain.strip_suffix('/').unwrap_or(plain).parse()).map_err(|_| {
            let problem = format!("{text:?} is empty, too long, or not relative to the mount");
            let remedy = "write paths relative to the mount, such as uploads/** or key.pem";
            ConfigError::setting(key, problem, remedy)
        })
    };
    texts.iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(text: &str) -> Result<Option<FilePatterns>, String> {
        let file = file::File::parse(&format!("files: {{{text}}}")).map_err(|e| e.to_string())?;
        from_file(file.files.unwrap_or_default(), true).map_err(|e| e.to_string())
    }

    #[test]
    fn a_directory_may_be_written_as_in_a_shell() {
        assert_eq!(section("paths: [./media/]"), section("paths: [media]"));
        assert!(section("paths: [media]").unwrap().is_some());
        assert_eq!(section(""), section("paths: ['**']"));
        assert_eq!(section("paths: []"), Ok(None));
    }

    #[test]
    fn a_path_outside_the_mount_is_refused() {
        for text in [
            "paths: [/data/media]",
            "paths: [../a]",
            "paths: [], except: [a]",
        ] {
            assert!(section(text).unwrap_err().contains("files.paths"), "{text}");
        }
    }
}
