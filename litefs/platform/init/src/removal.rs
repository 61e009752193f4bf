//! `init --remove`: takes init's edits out of a project, and keeps the user's later ones.
//!
//! The secret stays, because a backup may need it. So do the lines that keep it out of Git.

use crate::Error;
use crate::changes::{Action, BACKUPS, Change, Output, Share, versions};
use crate::memory::{self, Memory};
use crate::plan::Plan;
use crate::project::{Project, inside};
use crate::read::dockerfile::Dockerfile;
use crate::render::{BINARY, SECRET};

pub(crate) fn plan(project: &Project<'_>) -> Result<Plan, Error> {
    let remedy = "name the directory in which `litefs init` has run";
    let text = project.text(memory::PATH);
    let text = text.ok_or_else(|| Error::file(memory::PATH, "there is no such file", remedy))?;
    let (memory, mut plan) = (Memory::parse(Some(&text))?, Plan::default());
    let stays = |path: &str| path == SECRET || path.ends_with("ignore");
    let paths = memory.digests.keys().filter_map(|path| inside(path));
    for path in paths.filter(|path| project.has(path) && !stays(path)) {
        match undo(project, &memory, path) {
            Some(change) => plan.changes.push(change),
            None => plan.reasons.warn(format!(
                "Take init's edits out of {path} by hand. Git or {BACKUPS} has the file as it was."
            )),
        }
    }
    plan.changes.push(removal(memory::PATH, Share::Text));
    let reason = "A backup may need it. The lines that keep it out of Git and images stay too";
    plan.reasons
        .say("secret", format!("{SECRET} stays"), reason);
    plan.reasons.warn(
        "This moves no data. Without litefs, the program does not find the data of a cluster: \
         get plain files first, with `litefs leave`.",
    );
    project.check_reads()?;
    Ok(plan)
}

fn removal(path: &str, share: Share) -> Change {
    let output = Output::new(path, "", "init has made it");
    Change::new(Action::Remove, output.with_share(share))
}

/// Returns nothing if init's edits cannot be told from the user's.
fn undo(project: &Project<'_>, memory: &Memory, path: &str) -> Option<Change> {
    if path == BINARY {
        return Some(removal(path, Share::Executable));
    }
    let text = project.text(path)?;
    let file = Dockerfile::parse(path, &text);
    let [without, with] = versions(path).map(|path| project.text(&path));
    let own = if file.block.is_some() {
        format!("{}\n{}", file.around.0.trim_end(), file.around.1)
    } else if let (Some(without), Some(with)) = (without, with) {
        diffy::merge(&with, &text, &without).ok()?
    } else {
        let has_header = text
            .lines()
            .take(2)
            .any(|it| it.contains("Written by `litefs init`"));
        let is_generated =
            has_header || memory.digests.get(path) == Some(&memory::digest(text.as_bytes()));
        return is_generated.then(|| removal(path, Share::Text));
    };
    let end = if project.has_crlf(path) { "\r\n" } else { "\n" };
    let output = Output::new(path, own.replace('\n', end), "it loses init's edits");
    Some(Change::new(Action::Merge, output))
}
