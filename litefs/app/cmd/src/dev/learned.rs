//! Keeps what `litefs dev` has learned of the program, for its next run and for `litefs init`.

use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Component, Path, PathBuf};
use std::sync::Once;

use anyhow::Context as _;
use litefs_init::{STATE_PATH, State};

use super::{Args, say};
use litefs_config::{self as config, ConfigError};
use litefs_rpc::behaviour::Written;

pub(super) fn read() -> anyhow::Result<State> {
    let path = Some(Path::new(STATE_PATH)).filter(|it| it.exists());
    Ok(State::parse(
        path.map(config::read).transpose()?.as_deref(),
    )?)
}

/// Writes the file, if that changes it.
pub(super) fn save(state: &State) -> anyhow::Result<()> {
    static SAID: Once = Once::new();
    if read()? != *state {
        let text = state.to_text()?;
        let written =
            std::fs::create_dir_all(".litefs").and_then(|()| std::fs::write(STATE_PATH, text));
        written.with_context(|| format!("write {STATE_PATH}"))?;
        // Under sudo or in a container, the files stay the user's. Only root can give them away.
        let owner = std::fs::metadata(".")?;
        for path in [".litefs", STATE_PATH] {
            let _ = lchown(path, Some(owner.uid()), Some(owner.gid()));
        }
        SAID.call_once(|| {
            say(format_args!(
                "Wrote {STATE_PATH}. Commit it: `litefs dev` and `litefs init` read it."
            ));
        });
    }
    Ok(())
}

pub(super) fn add(list: &mut Vec<String>, path: &str) {
    if !list.iter().any(|it| it == path) {
        list.push(path.to_owned());
    }
}

/// A database's own link has its last name, so that must be free.
fn add_database(state: &mut State, path: &str) {
    let is_twin = |it: &String| it != path && it.rsplit('/').next() == path.rsplit('/').next();
    match path.starts_with(['/', '~']) || state.databases.iter().any(is_twin) {
        true => add(&mut state.files, path),
        false => add(&mut state.databases, path),
    }
}

/// Adds a place that a node has reported.
pub(super) fn add_place(state: &mut State, place: &str, files: &Written) {
    match place.strip_suffix('/') {
        Some(dir) => add(&mut state.directories, dir),
        None if files.database.is_some() => add_database(state, place),
        None => add(&mut state.files, place),
    }
}

/// Adds places that are outside the mount. Returns whether the list has changed.
///
/// An earlier place stays until it is moved or local: this run may not have used that part of the
/// program. `linked` has the paths that lead into the mount, also by litefs.yml or the image.
pub(super) fn note_outside(state: &mut State, places: &[String], linked: &[&Path]) -> bool {
    let before = state.outside.clone();
    let settled = [
        &state.databases,
        &state.directories,
        &state.files,
        &state.local,
    ];
    state.outside.retain(|place| {
        let place = Path::new(place.trim_start_matches("./"));
        let named = settled.into_iter().flatten().map(Path::new);
        !(named.chain(linked.iter().copied())).any(|top| place.starts_with(top))
    });
    for place in places {
        add(&mut state.outside, place);
    }
    state.outside != before
}

/// Returns the flag that does the same.
pub(super) fn flag_for(place: &str, files: &Written) -> String {
    let (name, path) = match place.strip_suffix('/') {
        Some(dir) if litefs_init::is_single_file(dir.as_ref()) => ("files", place),
        Some(dir) => ("files", dir),
        None if files.database.is_some() => ("link", place),
        None => ("file", place),
    };
    litefs_base::shell::flag(name, path)
}

/// Adds the flags, and checks all paths.
pub(super) fn with_flags(mut state: State, args: &Args) -> Result<State, ConfigError> {
    for path in [
        &mut state.databases,
        &mut state.directories,
        &mut state.files,
    ]
    .into_iter()
    .flatten()
    {
        *path = portable(STATE_PATH, path)?;
    }
    for path in &args.link {
        add_database(&mut state, &portable("--link", path)?);
    }
    for text in &args.files {
        match litefs_init::is_single_file(text.as_ref()) {
            true => add(&mut state.files, &portable("--files", text)?),
            false => add(&mut state.directories, &portable("--files", text)?),
        }
    }
    for path in &args.file {
        add(&mut state.files, &portable("--file", path)?);
    }
    for path in &args.local {
        let path = portable("--local", path)?;
        for list in [
            &mut state.databases,
            &mut state.directories,
            &mut state.files,
        ] {
            list.retain(|it| *it != path);
        }
        add(&mut state.local, &path);
    }
    state.port = args.program_port.or(state.port);
    let placement = |is_once| if is_once { "primary" } else { "all" }.to_owned();
    state.runs_on = args.is_primary_only().map(placement).or(state.runs_on);
    for (name, _) in args.worker.iter().filter_map(|it| it.split_once(':')) {
        state
            .workers
            .retain(|it| it.split(':').next() != Some(name));
    }
    let is_noted = |it: &&String| *it != "none" && !super::evidence::may_have_secret(it);
    state
        .workers
        .extend(args.worker.iter().filter(is_noted).cloned());
    Ok(state)
}

/// Returns a path as it holds on any machine. A shell may have expanded its `~`.
fn portable(origin: &'static str, text: &str) -> Result<String, ConfigError> {
    let (here, path) = (std::env::current_dir().unwrap_or_default(), Path::new(text));
    let home = std::env::home_dir().filter(|it| it != Path::new("/"));
    let in_home = home.and_then(|it| Some(Path::new("~").join(path.strip_prefix(it).ok()?)));
    let short = path
        .strip_prefix(&here)
        .ok()
        .or(in_home.as_deref())
        .unwrap_or(path);
    let short = PathBuf::from_iter(short.components().filter(|it| *it != Component::CurDir));
    let wide = [
        &here,
        &std::env::temp_dir(),
        Path::new("~"),
        Path::new("/etc"),
        Path::new("/usr/lib"),
        Path::new("/var/lib"),
    ];
    if here.starts_with(path)
        || wide.iter().any(|it| it.starts_with(&short))
        || short.iter().any(|it| it == "..")
        || text.contains(['*', '?'])
    {
        let remedy = "name a path that has only the program's data, without `..`, `*` and `?`";
        return Err(ConfigError::setting(
            origin,
            format!("{text} is not fit"),
            remedy,
        ));
    }
    Ok(short.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_stays_outside_until_it_is_moved_or_local() {
        let mut state = State::default();
        let places = ["media/a/", "keys.pem", "./cache/*"].map(String::from);
        assert!(note_outside(&mut state, &places, &[]));
        assert!(!note_outside(&mut state, &[], &[]));
        assert!(!note_outside(&mut state, &places[..1], &[]));
        assert_eq!(state.outside, places);

        state.directories = vec!["media".into(), "keys".into()];
        state.local = vec!["cache".into()];
        assert!(note_outside(&mut state, &[], &[]));
        assert_eq!(state.outside, ["keys.pem"]);

        assert!(note_outside(&mut state, &[], &[Path::new("keys.pem")]));
        assert!(state.outside.is_empty());
    }
}
