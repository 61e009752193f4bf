//! Reads a fly.toml. `render::fly` edits it.

use toml_edit::{DocumentMut, Item};

use crate::Error;

pub(crate) const HEALTH_PATH: &str = "/litefs/health";

/// A fly.toml, with its comments.
#[derive(Debug, Clone)]
pub(crate) struct FlyToml(pub(crate) DocumentMut);

/// What replaces the image's `ENTRYPOINT`, and what replaces its `CMD`.
pub(crate) type Overrides = (Option<Vec<String>>, Option<Vec<String>>);

impl FlyToml {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let parsed = text.parse().map(Self);
        parsed.map_err(|error| Error::syntax("fly.toml", error))
    }

    pub(crate) fn item(&self, keys: &[&str]) -> Option<&Item> {
        let top = self.0.as_item();
        keys.iter().try_fold(top, |item, key| item.get(key))
    }

    pub(crate) fn string(&self, keys: &[&str]) -> Option<String> {
        Some(self.item(keys)?.as_str()?.to_owned())
    }

    /// Returns the table of the service that takes HTTP requests.
    pub(crate) fn service(&self) -> Option<&Item> {
        let first = || self.0.get("services")?.get(0);
        self.0.get("http_service").or_else(first)
    }

    /// Returns the port of the program, unless the service already leads to litefs's proxy.
    pub(crate) fn port(&self) -> Option<u16> {
        let port = self.service()?.get("internal_port")?.as_integer()?;
        port.try_into().ok().filter(|_| !self.checks_litefs())
    }

    pub(crate) fn checks_litefs(&self) -> bool {
        self.0.to_string().contains(HEALTH_PATH)
    }

    pub(crate) fn env(&self) -> Vec<(String, String)> {
        let table = self.0.get("env").and_then(Item::as_table_like);
        let entry = |(name, value): (&str, &Item)| {
            let number = value.as_integer().map(|number| number.to_string());
            let value = number.or_else(|| Some(value.as_str()?.to_owned()))?;
            Some((name.to_owned(), value))
        };
        table
            .iter()
            .flat_map(|it| it.iter())
            .filter_map(entry)
            .collect()
    }

    /// Returns the directory at which the volume is mounted.
    pub(crate) fn volume(&self) -> Option<String> {
        let mounts = self.0.get("mounts")?;
        let dir = mounts.get(0).unwrap_or(mounts).get("destination")?;
        Some(dir.as_str()?.trim_end_matches('/').to_owned())
    }

    pub(crate) fn groups(&self) -> Vec<&str> {
        let table = self.0.get("processes").and_then(Item::as_table_like);
        table
            .iter()
            .flat_map(|it| it.iter())
            .map(|it| it.0)
            .collect()
    }

    /// Returns the process group that takes HTTP requests.
    pub(crate) fn web_group(&self) -> &str {
        let named = || self.service()?.get("processes")?.get(0)?.as_str();
        named().or(self.groups().first().copied()).unwrap_or("app")
    }

    pub(crate) fn start(&self) -> Overrides {
        if let Some(exec) = self.words(&["experimental", "exec"]) {
            return (Some(exec), Some(Vec::new()));
        }
        let group = self.words(&["processes", self.web_group()]);
        let cmd = group.or(self.words(&["experimental", "cmd"]));
        let is_own = |cmd: &Vec<String>| !cmd[0].ends_with("litefs");
        let entrypoint = self.words(&["experimental", "entrypoint"]);
        (entrypoint, cmd.filter(is_own))
    }

    /// Reads a command line or a list of words. The result is never empty.
    fn words(&self, keys: &[&str]) -> Option<Vec<String>> {
        let item = self.item(keys)?;
        let words: Vec<String> = match item.as_array() {
            Some(list) => list
                .iter()
                .flat_map(|it| it.as_str())
                .map(Into::into)
                .collect(),
            None => shlex::split(item.as_str()?)?,
        };
        (!words.is_empty()).then_some(words)
    }
}
