//! What one run leaves for the next: the flags, and a digest of each file as it was generated.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::plan::{Fact, Reasons};

pub(crate) const PATH: &str = ".litefs/init.json";

/// Stands for the digest of a file that is the user's own.
pub(crate) const NO_DIGEST: &str = "none";

/// The content of [`PATH`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct Memory {
    #[serde(rename = "files")]
    pub(crate) digests: BTreeMap<String, String>,
    /// See `merge`. It lacks the files of 0.6.0.
    pub(crate) outlines: BTreeMap<String, String>,
    pub(crate) first_deploy: Vec<String>,
    flags: BTreeMap<String, Fact>,
    /// It has a file of its own.
    #[serde(skip)]
    pub(crate) seen: crate::State,
}

impl Memory {
    pub(crate) fn parse(text: Option<&str>) -> Result<Self, Error> {
        let remedy = "restore the file, or remove it and give the flags again";
        serde_json::from_str(text.unwrap_or("{}")).map_err(|error| Error::file(PATH, error, remedy))
    }

    /// Adds this run's flags. Each replaces the remembered flag that it contradicts.
    pub(crate) fn take_flags(&mut self, flags: Vec<(&'static str, String)>) {
        // An earlier `--database-env` belongs to the earlier paths. Its variable has its own entry.
        if flags.iter().any(|it| it.0 == "database") {
            self.flags.remove("database-env");
        }
        for (flag, value) in flags {
            let is_new = self.flags.get(flag).is_none_or(|old| old.value != value);
            let contradicted = match flag {
                "image" => "binary",
                "binary" => "image",
                "target" if is_new => "regions",
                _ => "",
            };
            self.flags.remove(contradicted);
            let fact = Fact::new(value, format!("--{flag}"));
            self.flags.insert(flag.to_owned(), fact);
        }
    }

    pub(crate) fn keep(&mut self, reasons: &Reasons) {
        let owned = |(flag, fact): &(&str, Fact)| ((*flag).to_owned(), fact.clone());
        self.flags.extend(reasons.kept.iter().map(owned));
        // `none` drops what the runs before this one have named.
        if let Some(Fact { value, .. }) = self.flags.get_mut("database") {
            *value = Vec::from_iter(value.lines().filter(|it| *it != "none")).join("\n");
        }
        self.first_deploy.clone_from(&reasons.first_deploy);
    }

    pub(crate) fn flag(&self, flag: &str) -> Option<Fact> {
        self.flags.get(flag).cloned()
    }

    pub(crate) fn to_text(&self) -> String {
        format!("{:#}\n", serde_json::json!(self))
    }
}

/// Returns the FNV-1a hash of the first MiB.
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().take(1 << 20).fold(0xcbf2_9ce4_8422_2325, step)
}

pub(crate) fn digest(bytes: &[u8]) -> String {
    format!("{}-{:016x}", bytes.len(), hash(bytes))
}
