//! Makes the text of each file, and the commands that deploy. The order of the outputs is the order
//! of the writes: the secret is ignored by git and Docker before it exists.

mod compose;
mod config;
mod fly;
mod ignore;
mod image;
mod kubernetes;
mod systemd;
mod workflows;

use crate::args::Target;
use crate::changes::{Output, Share};
use crate::inspect::App;
use crate::plan::{Commands, Reasons};
use crate::read::Inputs;
use crate::read::config::HEADER;
use crate::{Error, quote};

pub(crate) const SECRET: &str = "litefs.secret";
pub(crate) const BINARY: &str = ".litefs/litefs";
const SCRIPT: &str = ".litefs/exec.sh";
const INSTALLED_SCRIPT: &str = "/etc/litefs-exec.sh";
/// How long a rollout waits for one node, which may have to migrate.
const ROLLOUT_PATIENCE: &str = "15m";
/// A shell makes of this a tag that no earlier deploy has used.
const NEW_TAG: &str = "$(date -u +%Y%m%d-%H%M%S)";

/// What each renderer looks at.
struct Context<'a> {
    inputs: &'a Inputs<'a>,
    app: &'a App,
}

/// A target's files and commands.
type Deployment = (Vec<Output>, Commands);

pub(crate) fn all(
    inputs: &Inputs<'_>,
    app: &App,
    reasons: &mut Reasons,
) -> Result<Deployment, Error> {
    let cx = Context { inputs, app };
    let mut outputs = ignore::files(&cx);
    outputs.extend(secret(&cx, reasons)?);
    outputs.push(config::file(&cx, reasons)?);
    outputs.extend(cx.script());
    if cx.config_keeps(&format!("{INSTALLED_SCRIPT} --migrate")) {
        let problem = format!("{INSTALLED_SCRIPT} has no `--migrate`");
        let remedy = "take that word out, and give its entry `migrate: true`";
        return Err(Error::file("litefs.yml", problem, remedy));
    }
    if let Some(dockerfile) = &inputs.dockerfile {
        outputs.extend(image::files(&cx, dockerfile, reasons)?);
        outputs.extend(workflows::files(&cx, reasons));
    }
    let (files, commands) = match inputs.target {
        Target::Fly => fly::deployment(&cx, reasons)?,
        Target::Compose => compose::deployment(&cx, reasons),
        Target::Kubernetes => kubernetes::deployment(&cx, reasons),
        Target::Systemd => systemd::deployment(&cx, reasons),
    };
    outputs.extend(files);
    Ok((outputs, commands))
}

/// A project may have a secret elsewhere, as a clone does. A new one would split a cluster that runs.
fn secret(cx: &Context<'_>, reasons: &mut Reasons) -> Result<Option<Output>, Error> {
    let (inputs, product) = (cx.inputs, cx.inputs.project.product);
    let has_had_one = inputs.memory.digests.contains_key(SECRET)
        || inputs
            .config
            .as_ref()
            .is_some_and(|own| own.has("security"))
        || (inputs.project.text("litefs.yml")).is_some_and(|text| text.starts_with(HEADER));
    if has_had_one && !inputs.project.has(SECRET) {
        reasons.warn(format!(
            "{SECRET} is missing. Put the cluster's secret there. For a new cluster, run \
             `litefs secret new {SECRET}`."
        ));
        return Ok(None);
    }
    let secret = product.new_secret().map_err(Error::io("write", SECRET))?;
    let reason = "the same on all nodes: keep a copy";
    let output = Output::new(SECRET, format!("{}\n", secret.trim_end()), reason);
    Ok(Some(output.with_share(Share::Secret)))
}

impl Context<'_> {
    fn config_path(&self) -> &str {
        let own = self.inputs.config.as_ref();
        own.map_or("litefs.yml", |own| &own.path)
    }

    fn dockerfile_path(&self) -> &str {
        let file = self.inputs.dockerfile.as_ref();
        file.map_or("Dockerfile", |file| &file.path)
    }

    /// Returns whether the user's edits keep this text in litefs.yml.
    fn config_keeps(&self, text: &str) -> bool {
        let edited = || self.inputs.edited("litefs.yml");
        self.app.program.is_some() && edited().is_some_and(|it| it.contains(text))
    }

    fn has_env_file(&self) -> bool {
        self.inputs.target == Target::Compose && self.app.safety.backup.is_some()
    }

    /// Returns the script that changes the user, if litefs.yml needs it.
    fn script(&self) -> Option<Output> {
        let program = self.app.program.as_ref()?;
        let user = quote::shell(program.user.as_deref().unwrap_or_default());
        let mount = quote::shell(&self.app.dirs.mount);
        let values = [("user", &*user), ("mount", &*mount)];
        let text = quote::fill(include_str!("../../templates/exec.sh"), &values);
        let is_needed = program.user.is_some() || self.config_keeps(INSTALLED_SCRIPT);
        is_needed.then(|| Output::new(SCRIPT, text, "sets the program's user"))
    }

    /// Returns the words that run a command of the user on any node. Only the primary is sure to
    /// take its writes, so that node becomes the primary.
    fn admin_command(&self) -> String {
        let as_user = self.script().map(|_| format!("sh {INSTALLED_SCRIPT} "));
        format!(
            "litefs run --promote -- {}COMMAND",
            as_user.unwrap_or_default()
        )
    }

    /// Returns the command that succeeds if its node is ready within `wait`.
    fn health_command(&self, wait: &str) -> String {
        match self.app.ports.proxy {
            Some(port) => format!("litefs health --port {port} --wait {wait}"),
            None => format!("litefs run --wait {wait} -- litefs version"),
        }
    }
}
