//! Chooses the durability: one that loses nothing in a failover, unless the user names another.

use crate::args::Target;
use crate::plan::Reasons;
use crate::read::Inputs;
use crate::read::config::OwnConfig;

const TWO_MACHINES: &str = "Two machines both get each commit before a client hears of it. So \
    writes stop while either is down, and responses fail once a write waits. Run one machine with a \
    backup, or three, which survive the loss of one; see --regions.";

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
    let has_proxy = inputs.config.as_ref().is_none_or(|own| own.has("proxy"));
    let value = flag.unwrap_or_else(|| if has_proxy { "gated" } else { "quorum" }.to_owned());
    let reason = match value.as_str() {
        "async" => "--durability; a failover can lose the last commits",
        "quorum" => "each commit waits for a majority of the voters",
        _ => {
            "no client sees a commit that a failover can lose. A response waits one round trip to \
             a majority, and fails without one; see --durability"
        }
    };
    let edited = inputs.edited("litefs.yml");
    let edited = edited.and_then(|text| OwnConfig::parse("litefs.yml", &text).ok());
    match edited.and_then(|file| file.top("durability")) {
        Some(own) if own != value => {
            reasons.say("durability", own, "litefs.yml, as you have edited it")
        }
        _ => reasons.say("durability", &value, reason),
    }
    // Fly gets three Machines in any case.
    if regions.len() == 2 && inputs.target != Target::Fly && value != "async" {
        reasons.warn(TWO_MACHINES);
    }
    Some(value)
}
