//! The moment that a command is about, and the words for its state.

use indicatif::HumanBytes;
use litefs_backup::{Moment, State, Target, parse_txid, show_time};
use serde_json::{Value, json};

use litefs_base::clock;

/// Reads a time for clap.
pub(crate) fn time(text: &str) -> Result<Moment, String> {
    Moment::parse(text, clock::wall_ms())
}

/// A time or a TXID.
#[derive(Debug, Clone)]
pub(crate) enum When {
    Time(Moment),
    Txid(litefs_ltx::Txid),
}

impl std::str::FromStr for When {
    type Err = String;

    fn from_str(text: &str) -> Result<When, String> {
        let digits = text.trim().split('/').next().unwrap_or_default();
        match digits
            .bytes()
            .all(|b| b.is_ascii_digit() || digits.len() == 16 && b.is_ascii_hexdigit())
        {
            true => parse_txid(text).map(When::Txid),
            false => time(text).map(When::Time),
        }
    }
}

/// Returns the target, and says on stderr how a time without a zone was read.
pub(crate) fn target(when: Option<&When>) -> Target {
    match when {
        None => Target::Newest,
        Some(When::Txid(txid)) => Target::Txid(*txid),
        Some(When::Time(Moment { ms, assumed_zone })) => {
            if let Some(zone) = assumed_zone {
                eprintln!("assuming the time zone {zone}: that is {}", show_time(*ms));
            }
            Target::Time(*ms)
        }
    }
}

/// Returns the query parameters for a target in a history.
pub(crate) fn parameters(
    target: Target,
    history: Option<u32>,
) -> impl Iterator<Item = (&'static str, String)> {
    let target = match target {
        Target::Newest => None,
        Target::Txid(txid) => Some(("txid", txid.to_string())),
        Target::Time(ms) => Some(("timestamp", show_time(ms))),
    };
    (target.into_iter()).chain(history.map(|number| ("history", number.to_string())))
}

/// Describes a state for people.
pub(crate) fn words(txid: &str, timestamp: &str, len: u64) -> String {
    format!("TXID {txid}, committed {timestamp}, {}", HumanBytes(len))
}

/// Describes a state for programs.
pub(crate) fn json(state: &State) -> Value {
    json!({
        "txid": state.pos.txid.to_string(),
        "pos": state.pos.to_string(),
        "timestamp": show_time(state.time_ms),
        "bytes": state.file_len(),
    })
}

/// Warns of a state that the cluster's history does not contain.
pub(crate) fn warn_if_diverged(is_diverged: bool) {
    if is_diverged {
        eprintln!(
            "note: the last commits of this state are not in the cluster's history: a failover \
             lost them, or another cluster made them"
        );
    }
}
