//! Reads the volumes of a Compose service ("volumes" in the Compose Specification).

use std::path::{Component, Path, PathBuf};

use yaml_serde::Value;

use super::compose::{Service, scalar, text};
use crate::project::Project;

/// An entry of `volumes`. A volume without a name is none: it does not outlast `down`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    /// A volume's key in the file, or a path of the host. It keeps its variables.
    pub(crate) source: String,
    pub(crate) target: String,
    pub(crate) is_read_only: bool,
}

pub(crate) fn is_of_host(source: &str) -> bool {
    source.starts_with(['.', '/', '~', '$'])
}

/// Returns the path of a source on the host, if no variable is set. The project's is empty.
pub(crate) fn host_path(source: &str) -> Option<String> {
    let path = source.replace("${PWD}", ".").replace("$PWD", ".");
    let path = text(&path.into()).filter(|it| is_of_host(it))?;
    let parts = Path::new(&path).components();
    let path = PathBuf::from_iter(parts.filter(|it| *it != Component::CurDir));
    // Only Compose knows where these lead.
    let is_known = !path.to_string_lossy().starts_with(['~', '$']);
    Some(
        Path::new(if is_known { "" } else { "/" })
            .join(path)
            .display()
            .to_string(),
    )
}

pub(crate) fn of(keys: &Value) -> Vec<Mount> {
    let short = |entry: &Value| {
        let (whole, mut is_in_braces) = (scalar(entry)?, false);
        let is_gap = |c| {
            is_in_braces = c == '{' || is_in_braces && c != '}';
            c == ':' && !is_in_braces
        };
        let mut parts = whole.split(is_gap);
        let (source, target) = (parts.next()?, text(&parts.next()?.into())?);
        let is_read_only = parts
            .next()
            .is_some_and(|all| all.split(',').any(|it| it == "ro"));
        Some((source.to_owned(), target, is_read_only))
    };
    let long = |it: &Value| {
        Some((
            scalar(&it["source"])?,
            text(&it["target"])?,
            it["read_only"] == true,
        ))
    };
    let entries = keys["volumes"].as_sequence().into_iter().flatten();
    let all = entries.filter_map(|entry| short(entry).or_else(|| long(entry)));
    Vec::from_iter(all.map(|(source, target, is_read_only)| Mount {
        source,
        target: target.trim_end_matches('/').to_owned(),
        is_read_only,
    }))
}

/// Returns the source by which another project mounts the same. A volume's name begins with that of
/// its project (`NormalizeProjectName` and `setNameFromKey` in compose-go's loader).
pub(crate) fn whole_source(project: &Project<'_>, service: &Service, source: &str) -> String {
    let keys = &service.file["volumes"][source];
    if is_of_host(source) || keys["external"] == true && keys["name"].is_null() {
        return source.to_owned();
    }
    let dotenv = project.small_text(".env").unwrap_or_default();
    let of_dotenv = (dotenv.lines()).find_map(|it| it.strip_prefix("COMPOSE_PROJECT_NAME="));
    let name = (of_dotenv.map(str::to_owned)).or_else(|| text(&service.file["name"]));
    let mut name = name.unwrap_or_else(|| project.dir_name()).to_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    let usual = || format!("{}_{source}", name.trim_start_matches(['_', '-']));
    text(&keys["name"])
        .or(text(&keys["external"]["name"]))
        .unwrap_or_else(usual)
}
