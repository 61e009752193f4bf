//! Keeps the secret out of git and out of images, and lets the image's own files in.

use super::{BINARY, Context, SCRIPT, SECRET};
use crate::changes::{BACKUPS, Output, Share};
use crate::inspect::backup::ENV_FILE;
use crate::inspect::paths::whole;
use crate::project::inside;
use crate::read::mounts;

pub(super) fn files(cx: &Context<'_>) -> Vec<Output> {
    let project = cx.inputs.project;
    let file = |path: &str, lines: &[String], reason| {
        let text = with_lines(&project.text(path).unwrap_or_default(), lines);
        Output::new(path, text, reason).with_share(Share::Additions)
    };
    let env = cx.has_env_file().then_some(ENV_FILE);
    // A node keeps its own files there from now on.
    let volumes = (cx.app.places.adopted.iter()).filter_map(|it| mounts::host_path(&it.source));
    let volumes = Vec::from_iter(volumes.filter(|it| inside(it).is_some()));
    let secrets = || {
        let volumes = volumes.iter().map(String::as_str);
        [BACKUPS]
            .into_iter()
            .chain(env)
            .chain(volumes)
            .chain([SECRET])
    };
    let for_git = [BINARY].into_iter().chain(secrets());
    let for_git = Vec::from_iter(for_git.map(|path| format!("/{path}")));
    let mut all = vec![file(".gitignore", &for_git, "keeps the secret out of git")];
    // Each of these takes the place of .dockerignore with some builder.
    let dockerfile = cx.dockerfile_path();
    let (dir, _) = dockerfile.rsplit_once('/').unwrap_or_default();
    let of_fly = cx.inputs.fly.as_ref();
    let of_fly = of_fly.and_then(|fly| fly.string(&["build", "ignorefile"]));
    let others = [
        ".containerignore",
        &format!("{dockerfile}.dockerignore"),
        &format!("{dir}/.dockerignore"),
        &of_fly.unwrap_or_default(),
    ]
    .map(|path| inside(path.trim_start_matches('/')).map(str::to_owned));
    let mut paths: Vec<String> = others.into_iter().flatten().collect();
    paths.retain(|path| project.first(&[path]).is_some());
    paths.push(".dockerignore".to_owned());
    paths.sort();
    paths.dedup();
    let needed = [cx.config_path(), BINARY, SCRIPT].map(|path| format!("!{path}"));
    let lines = Vec::from_iter(
        needed
            .into_iter()
            .chain(own_databases(cx))
            .chain(secrets().map(str::to_owned)),
    );
    let reason = "keeps the secret out of images";
    all.extend(paths.iter().map(|path| file(path, &lines, reason)));
    all
}

/// Returns patterns for the developer's databases that a build would copy into a place. A node
/// refuses to hide them.
fn own_databases(cx: &Context<'_>) -> Vec<String> {
    let top = whole(cx.inputs, "");
    let in_project = |place: &String| {
        let place = whole(cx.inputs, place);
        let dir = place.strip_prefix(&top).ok()?;
        Some(cx.inputs.project.databases_below(inside(dir.to_str()?)?))
    };
    let dirs = cx.app.file_dirs.iter().filter_map(|it| it.place.as_ref());
    let all = cx
        .app
        .places
        .paths
        .iter()
        .chain(dirs)
        .filter_map(in_project)
        .flatten();
    let all =
        all.flat_map(|path| ["", "-wal", "-shm"].map(|end| format!("{}{end}", path.display())));
    all.filter(|line| !line.contains(char::is_control))
        .collect()
}

/// Appends the lines unless the text has them all, and the last one after every exception.
fn with_lines(text: &str, lines: &[String]) -> String {
    let after_exceptions = || text.lines().rev().take_while(|it| !it.starts_with('!'));
    let has = |(index, line): &(usize, &String)| match index + 1 == lines.len() {
        true => after_exceptions().any(|it| it == *line),
        false => text.lines().any(|it| it == *line),
    };
    if lines.iter().enumerate().all(|it| has(&it)) {
        return text.to_owned();
    }
    let before = match text.trim_end_matches('\n') {
        "" => String::new(),
        own => format!("{own}\n\n"),
    };
    format!("{before}# litefs init\n{}\n", lines.join("\n"))
}
