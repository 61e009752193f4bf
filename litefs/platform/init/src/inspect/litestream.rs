//! Stops a plan in which Litestream would no longer copy the databases, or would run on all nodes.

use super::{Databases, MOUNT, Program};
use crate::plan::Reasons;
use crate::read::Inputs;

/// The last is the task of fly-apps/dockerfile-rails.
const FILES: [&str; 5] = [
    "litestream.yml",
    "litestream.yaml",
    "config/litestream.yml",
    "etc/litestream.yml",
    "lib/tasks/litestream.rake",
];

pub(super) fn check(
    inputs: &Inputs<'_>,
    program: &Program,
    is_primary_only: bool,
    databases: &Databases,
    reasons: &mut Reasons,
) {
    let (file, line) = (inputs.project.first(&FILES), program.command.join(" "));
    let is_started = line.contains("litestream");
    let image = (inputs.dockerfile.iter().filter(|_| !inputs.is_set_up())).find(|file| {
        let mut lines = file.around.0.lines();
        lines.any(|it| !it.trim_start().starts_with('#') && it.contains("litestream"))
    });
    let of_image = image.map(|it| it.path.as_str());
    let Some(user) = file.or(is_started.then_some("the command")).or(of_image) else {
        return;
    };
    let text = file.and_then(|path| inputs.project.text(path));
    // It looks for the WAL beside the path that it is given (`WALPath` in its db.go).
    let has_paths = databases.names.is_empty()
        || inputs.is_set_up()
        || text.unwrap_or(line).contains(&format!("{MOUNT}/"));
    let problem = match (is_primary_only, has_paths) {
        (true, true) if is_started => {
            let reason = "it copies no uploads. `litefs doctor` tells whether it runs";
            return reasons.say("litestream", user, reason);
        }
        (true, true) => return,
        (true, false) => format!("it needs each database's path in {MOUNT}: write that in {user}"),
        // Several Litestreams must not write to one replica (litestream.io/tips).
        (false, _) => {
            format!("by {user}, each node would write one backup: give --runs-on primary")
        }
    };
    let remedy = "Or take Litestream out, and give --backup URL";
    reasons.lack("litestream", format!("{problem}. {remedy}"));
}
