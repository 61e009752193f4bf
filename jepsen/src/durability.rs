//! The durability, as `litefs.yml` writes it: `async`, `gated`, `quorum`, or `bounded:500ms,100`.

use std::fmt;
use std::str::FromStr;

/// What a COMMIT waits for (docs/develop/consistency.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// Nobody.
    #[default]
    Async,
    /// A majority, once it lacks too much.
    Bounded {
        /// Nothing that a majority lacks is older, in milliseconds.
        ms: u64,
        /// A majority lacks no more transactions.
        count: usize,
    },
    /// Nobody, but the proxy holds each response until a majority has what it shows.
    Gated,
    /// A majority.
    Quorum,
}

impl Durability {
    /// Returns whether a failover keeps every write that these clients were told of.
    #[must_use]
    pub fn keeps_acknowledged(self, is_through_proxy: bool) -> bool {
        self == Durability::Quorum || self == Durability::Gated && is_through_proxy
    }
}

impl FromStr for Durability {
    type Err = String;
    fn from_str(text: &str) -> Result<Durability, String> {
        let bounds = || {
            let (time, count) = text.strip_prefix("bounded:")?.split_once(',')?;
            let ms = time.strip_suffix("ms")?.parse().ok()?;
            let count = count.parse().ok()?;
            (ms > 0 && count > 0).then_some(Durability::Bounded { ms, count })
        };
        match text {
            "async" => Ok(Durability::Async),
            "gated" => Ok(Durability::Gated),
            "quorum" => Ok(Durability::Quorum),
            _ => bounds().ok_or_else(|| "write async, gated, quorum, or bounded:500ms,100".into()),
        }
    }
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Durability::Async => "async".into(),
            Durability::Bounded { ms, count } => format!("bounded:{ms}ms,{count}"),
            Durability::Gated => "gated".into(),
            Durability::Quorum => "quorum".into(),
        };
        f.pad(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read() {
        for text in ["async", "gated", "quorum", "bounded:500ms,100"] {
            assert_eq!(text.parse::<Durability>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "bounded",
            "bounded:0ms,1",
            "bounded:1ms,0",
            "bounded:1,1",
        ] {
            assert!(text.parse::<Durability>().is_err(), "{text}");
        }
    }
}
