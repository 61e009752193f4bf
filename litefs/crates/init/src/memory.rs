//! What one run leaves for the next: the flags, and a digest of each file as it was generated.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::Error;
use crate::plan::{Fact, Reasons};

pub(crate) const PATH: &str = ".litefs/init.json";

/// Stands for the digest of a file that is the user's own.
pub(crate) const NO_DIGEST: &str = "none";

/// The content of [`PATH`].
#[derive(Debug, Default)]
pub(crate) struct Memory {
    flags: BTreeMap<String, Fact>,
    pub(crate) digests: BTreeMap<String, String>,
    pub(crate) first_deploy: Vec<String>,
    /// It has a file of its own.
    pub(crate) seen: crate::State,
}

impl Memory {
    pub(crate) fn parse(text: Option<&str>) -> Result<Self, Error> {
        let remedy = "restore the file, or remove it and give the flags again";
        let json: Value = serde_json::from_str(text.unwrap_or("{}"))
            .map_err(|error| Error::file(PATH, error, remedy))?;
        let entries = |key: &str| json[key].as_object().into_iter().flatten();
        let flag = |(flag, fact): (&String, &Value)| {
            let value = fact["value"].as_str()?.to_owned();
            Some((flag.clone(), Fact::new(value, fact["reason"].as_str()?)))
        };
        let digest =
            |(path, digest): (&String, &Value)| Some((path.clone(), digest.as_str()?.to_owned()));
        Ok(Self {
            flags: entries("flags").filter_map(flag).collect(),
            digests: entries("files").filter_map(digest).collect(),
            first_deploy: serde_json::from_value(json["first-deploy"].clone()).unwrap_or_default(),
            seen: crate::State::default(),
        })
    }

    /// Adds this run's flags. Each replaces the remembered flag that it contradicts.
    pub(crate) fn take_flags(&mut self, flags: Vec<(&'static str, String)>) {
        let has_variable = flags.iter().any(|it| it.0 == "database-env");
        for (flag, mut value) in flags {
            if flag == "database" && !value.lines().any(|it| it == "none") {
                // The first line belongs to the variable, even if it is empty.
                let old = self.flag(flag).map(|it| it.value).unwrap_or_default();
                let is_replaced = has_variable && self.flags.contains_key("database-env");
                let mut all = Vec::from_iter(old.split('\n').skip(is_replaced.into()));
                let name = |path: &str| path.rsplit(['/', ':']).next().map(str::to_owned);
                for (index, new) in value.lines().enumerate() {
                    let is_same = |it: &&str| *it == new || has_variable && name(it) == name(new);
                    let same = all.iter().position(is_same);
                    let at = same.inspect(|at| _ = all.remove(*at)).unwrap_or(all.len());
                    all.insert(if has_variable { index.min(at) } else { at }, new);
                }
                all.retain(|it| !it.is_empty() || self.flags.contains_key("database-env"));
                value = all.join("\n");
            }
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
        self.first_deploy.clone_from(&reasons.first_deploy);
    }

    pub(crate) fn flag(&self, flag: &str) -> Option<Fact> {
        self.flags.get(flag).cloned()
    }

    pub(crate) fn to_text(&self) -> String {
        let entry = |(flag, fact): (&String, &Fact)| {
            let fact = json!({"reason": fact.reason, "value": fact.value});
            (flag.clone(), fact)
        };
        let flags: serde_json::Map<_, _> = self.flags.iter().map(entry).collect();
        let all = json!({"files": self.digests, "first-deploy": self.first_deploy, "flags": flags});
        format!("{all:#}\n")
    }
}

/// Returns the FNV-1a hash of a file. Of an executable it takes the length and the first MiB.
pub(crate) fn digest(bytes: &[u8]) -> String {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let hash = bytes.iter().take(1 << 20).fold(0xcbf2_9ce4_8422_2325, step);
    format!("{}-{hash:016x}", bytes.len())
}
