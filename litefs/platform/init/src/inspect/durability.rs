//! Chooses the durability of a new cluster: `gated`, unless the layout forbids it.

use crate::args::Target;
use crate::changes::Action;
use crate::plan::{Plan, Reasons};
use crate::project::Project;
use crate::read::Inputs;
use crate::read::config::OwnConfig;

const GATED: &str = "no client sees a commit that a failover can lose. A response waits one round \
    trip to a majority, and fails without one; see --durability";

/// Returns the value to write into litefs.yml, or nothing if the project's own file stays as it is.
pub(super) fn choose(
    inputs: &Inputs<'_>,
    regions: &[String],
    reasons: &mut Reasons,
) -> Option<String> {
    let flag = inputs.flag("durability").map(|flag| flag.value);
    if let Some(own) = &inputs.config
        && let Some(value) = own.top("durability")
    {
        if flag.is_some_and(|flag| flag != value) {
            reasons.warn(format!("--durability has no effect: edit {}.", own.path));
        }
        reasons.say("durability", value, &own.path);
        return None;
    }
    let (value, reason) = match (flag.as_deref(), obstacle(inputs, regions)) {
        (Some("async"), _) => ("async", "a failover can lose the last commits"),
        (Some("quorum"), _) => ("quorum", "each commit waits for a majority of the voters"),
        (None, Some(obstacle)) => ("async", obstacle),
        _ => ("gated", GATED),
    };
    reasons.say("durability", value, reason);
    let Some(own) = &inputs.config else {
        return Some(value.to_owned());
    };
    if value != "async" && !own.needs_election() {
        reasons.warn_of_first_deploy(&format!(
            "a cluster that already runs keeps its durability. Run `litefs cluster durability \
             {value}` there."
        ));
    }
    (value != "async" || flag.is_some()).then(|| value.to_owned())
}

/// Corrects the plan if it leaves an edited litefs.yml as it is, and that has another durability.
pub(crate) fn show_edited(project: &Project<'_>, path: &str, plan: &mut Plan) -> Option<()> {
    let change = plan.changes.iter().find(|it| it.output.path == path)?;
    matches!(change.action, Action::Keep | Action::Conflict).then_some(())?;
    let edited = OwnConfig::parse(path, &project.text(path)?).ok()?;
    let found = edited
        .top("durability")
        .unwrap_or_else(|| "async".to_owned());
    let line = (plan.reasons.lines.iter_mut()).find(|line| line.topic == "durability")?;
    let chosen = (line.value.replace(found.clone())).filter(|chosen| *chosen != found)?;
    line.reason = format!("{path}, as you have edited it. init would write `durability: {chosen}`");
    Some(())
}

/// Says why `gated` does not suit the project, and what `async` costs.
fn obstacle(inputs: &Inputs<'_>, regions: &[String]) -> Option<&'static str> {
    let own = inputs.config.as_ref();
    if own.is_some_and(|own| !own.has("proxy")) {
        return Some(
            "a failover can lose the last commits. gated needs the proxy; --durability quorum \
             works without it",
        );
    }
    // Fly gets three Machines in any case. Two other machines need a witness to survive a failure.
    let is_pair = regions.len() == 2 && inputs.target != Target::Fly;
    (is_pair || own.is_some_and(|own| own.has_key("lease", "witness"))).then_some(
        "a failover can lose the last commits. With two machines, also beside a witness, gated \
         fails all responses while one is down",
    )
}
