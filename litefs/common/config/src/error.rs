//! Why a configuration is refused: what, where, and what to do about it.

use std::path::PathBuf;

/// A configuration that cannot be used; the program exits with code 2.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// None of the searched files exists.
    #[error(
        "no config file found (searched {}): create one with `litefs init`, or name it with --config PATH",
        list(searched)
    )]
    NotFound {
        /// The files looked for, in order.
        searched: Vec<PathBuf>,
    },
    /// A config file exists or was named but cannot be read.
    #[error("read config file {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Why it cannot be read.
        #[source]
        source: std::io::Error,
    },
    /// The text of a file is refused; the source says why.
    #[error("config file {}", path.display())]
    InFile {
        /// The file.
        path: PathBuf,
        /// What is wrong in it.
        #[source]
        source: Box<ConfigError>,
    },
    /// The file has bytes that are not text.
    #[error("line {line}: the text is not UTF-8: save the file as UTF-8")]
    Encoding {
        /// Line of the first such byte, from 1.
        line: usize,
    },
    /// The parser stopped at a line that is indented with a tab.
    #[error("line {line}: indented with a tab, which YAML does not allow: indent with spaces")]
    Tab {
        /// Line in the file, from 1.
        line: usize,
    },
    /// A `${...}` that is not one of the known forms.
    #[error(
        "line {line}: cannot expand `{expr}`: write $NAME, ${{NAME}}, ${{NAME:-default}}, \
         ${{NAME == 'text'}} or ${{NAME == OTHER}} (!= works too), $$ for a dollar sign, or use -no-expand-env"
    )]
    Expand {
        /// Line in the file, from 1.
        line: usize,
        /// The text that is not understood.
        expr: String,
    },
    /// Not YAML, or a value of the wrong kind.
    #[error("{}{problem}", at(*line))]
    Yaml {
        /// Line in the file, from 1.
        line: Option<usize>,
        /// The parser's words; they start with the dotted key when it is known.
        problem: String,
    },
    /// A key that does not exist.
    #[error("{}unknown key `{key}`: {}", at(*line), suggestion(*nearest))]
    UnknownKey {
        /// Dotted path.
        key: String,
        /// Line in the file, from 1.
        line: Option<usize>,
        /// The known key it resembles most, if any does.
        nearest: Option<&'static str>,
    },
    /// A value that cannot be used.
    #[error("{key}: {problem}: {remedy}")]
    Setting {
        /// Dotted path.
        key: &'static str,
        /// The reason.
        problem: String,
        /// What to do.
        remedy: String,
    },
    /// A file for LiteFS 0.5 that needs changes.
    #[error(
        "written for LiteFS 0.5; docs/start/migrate-from-litefs.md has the steps, also for two \
         machines. Change this:{}",
        changes.iter().map(|change| format!("\n- {change}")).collect::<String>()
    )]
    ForLiteFs {
        /// Each setting that is refused.
        changes: Vec<ConfigError>,
    },
    /// A setting of LiteFS that would have an effect we do not have yet.
    #[error("{key}: {feature} is not in this version: {remedy}")]
    NotInThisVersion {
        /// Dotted path.
        key: &'static str,
        /// What it would have switched on.
        feature: &'static str,
        /// What to do.
        remedy: &'static str,
    },
}

impl ConfigError {
    /// Makes the error of one key: what is wrong, and what to write instead.
    pub fn setting(
        key: &'static str,
        problem: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self::Setting {
            key,
            problem: problem.into(),
            remedy: remedy.into(),
        }
    }
}

fn at(line: Option<usize>) -> String {
    line.map(|line| format!("line {line}: "))
        .unwrap_or_default()
}

fn suggestion(nearest: Option<&str>) -> String {
    match nearest {
        Some(key) => format!("did you mean `{key}`?"),
        None => "see docs/reference/configuration.md for all keys".to_owned(),
    }
}

fn list(paths: &[PathBuf]) -> String {
    let paths: Vec<_> = paths
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    paths.join(", ")
}
