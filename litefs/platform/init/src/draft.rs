//! The plan as `litefs dev` needs it. A gap leaves the other parts as they are.

use std::collections::BTreeMap;
use std::path::Path;

use crate::inspect::{self, MOUNT};
use crate::memory::{self, Memory};
use crate::plan::Reasons;
use crate::project::Project;
use crate::read::{Inputs, installed::Installed};
use crate::{Error, Product, State};

/// What `litefs init` has planned for a project, or would plan now.
#[derive(Debug, Default)]
pub struct Draft {
    /// The place of the project's directory in the image. Empty if it is not known.
    pub work_dir: String,
    /// The image's variables, and those of the platform that name the program's state.
    pub variables: BTreeMap<String, String>,
    /// Each link's target in the mount, and its own path.
    pub links: Vec<(String, String)>,
    /// The project's volumes.
    pub places: Vec<String>,
    /// The words of the server.
    pub command: Vec<String>,
    /// The words of the migration.
    pub migration: Option<Vec<String>>,
    /// The name and the words of each worker.
    pub workers: Vec<(String, Vec<String>)>,
    /// The program's port, if the project or its framework names one.
    pub port: Option<u16>,
    /// The value of `write-forwarding`, if the program runs on all nodes.
    pub write_forwarding: String,
    /// Why the program runs on the primary only.
    pub why_once: Option<String>,
    /// The reasons for which `litefs init` would stop.
    pub gaps: Vec<String>,
}

/// Returns the plan after `litefs dev` has seen this.
pub fn draft(dir: &Path, product: &dyn Product, seen: State) -> Result<Draft, Error> {
    let (project, mut reasons) = (Project::open(dir, product)?, Reasons::default());
    let mut memory = Memory::parse(project.text(memory::PATH).as_deref())?;
    memory.seen = seen;
    let inputs = Inputs::read(&project, &memory, &mut reasons)?;
    let (app, Installed { links, env }) = (
        inspect::app(&inputs, &mut reasons),
        Installed::read(&inputs),
    );
    let stage = inputs.dockerfile.as_ref().map(|it| it.stage.clone());
    let (stage, places) = (stage.unwrap_or_default(), app.places.paths);
    // The others may lead to the services of production.
    let names_state =
        |value: &str| value.contains(MOUNT) || places.iter().any(|it| value.contains(it));
    let of_platform = inputs.variables().into_iter().map(|it| (it.name, it.value));
    let of_platform = of_platform.filter(|it| names_state(&it.1));
    let mut draft = Draft {
        work_dir: stage.workdir.trim_end_matches('/').to_owned(),
        variables: stage
            .env
            .into_iter()
            .chain(of_platform)
            .chain(env)
            .collect(),
        links,
        places,
        port: Some(app.ports.program).filter(|it| *it != 0),
        write_forwarding: inspect::forwarding::choose(&inputs).value,
        ..Draft::default()
    };
    if let Some(program) = app.program {
        let workers = program.workers.into_iter();
        draft.workers = workers.map(|it| (it.name, it.command)).collect();
        (draft.command, draft.migration) = (program.command, program.migration);
    }
    for line in reasons.lines {
        match (line.topic, line.value.as_deref()) {
            (_, None) => draft.gaps.push(format!("{}: {}", line.topic, line.reason)),
            ("port", _) if line.reason == inspect::ANY_PORT => draft.port = None,
            ("runs-on", Some("primary")) => draft.why_once = Some(line.reason),
            _ => {}
        }
    }
    Ok(draft)
}
