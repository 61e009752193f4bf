//! Reads the service of a Compose file that builds the project. The file itself is never changed.

use yaml_serde::{Mapping, Value};

use super::words;
use crate::Error;

/// A service. Its strings are as Compose reads them: `$` begins a variable.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) path: String,
    pub(crate) name: String,
    pub(crate) keys: Value,
    /// The names of the file's other services.
    pub(crate) others: Vec<String>,
}

impl Service {
    /// Returns the first service that is built from the top of the project.
    pub(crate) fn parse(path: &str, text: &str) -> Result<Option<Self>, Error> {
        let syntax = |error| Error::syntax(path, error);
        let mut file: Value = yaml_serde::from_str(text).map_err(syntax)?;
        file.apply_merge().map_err(syntax)?;
        let services = file["services"].as_mapping().into_iter().flatten();
        let mut services: Vec<_> = services.map(|(name, keys)| (scalar(name), keys)).collect();
        let is_project = |build: &Value| {
            let context = build.as_str().or(build["context"].as_str());
            !build.is_null() && matches!(context, None | Some("." | "./"))
        };
        let index = services.iter().position(|it| is_project(&it.1["build"]));
        Ok(index.map(|index| {
            let (name, keys) = services.remove(index);
            Self {
                path: path.to_owned(),
                name: name.unwrap_or_default(),
                keys: keys.clone(),
                others: services.into_iter().filter_map(|it| it.0).collect(),
            }
        }))
    }

    pub(crate) fn dockerfile(&self) -> Option<String> {
        scalar(&self.keys["build"]["dockerfile"])
    }

    /// Returns the key `environment` as a mapping, whichever form it has.
    pub(crate) fn environment(&self) -> Mapping {
        let given = &self.keys["environment"];
        let entry = |line: String| match line.split_once('=') {
            Some((name, value)) => (name.into(), value.into()),
            None => (line.into(), Value::Null),
        };
        let lines = given.as_sequence().into_iter().flatten().filter_map(scalar);
        let listed = lines.map(entry).collect();
        given.as_mapping().cloned().unwrap_or(listed)
    }

    pub(crate) fn env(&self) -> Vec<(String, String)> {
        let entry = |(name, value)| Some((scalar(&name)?, text(&value)?));
        self.environment().into_iter().filter_map(entry).collect()
    }

    /// Returns the container's side of each volume that is no path of the host.
    pub(crate) fn named_volumes(&self) -> Vec<String> {
        let target = |entry: &Value| match text(entry) {
            Some(short) if short.starts_with(['.', '/', '~']) => None,
            Some(short) => short.split(':').nth(1).map(str::to_owned),
            None => text(&entry["target"]).filter(|_| entry["type"] == "volume"),
        };
        let entries = self.keys["volumes"].as_sequence().into_iter().flatten();
        entries.filter_map(target).collect()
    }

    /// Returns the container's side of the first published port.
    pub(crate) fn port(&self) -> Option<u16> {
        let first = &self.keys["ports"][0];
        words::port(&text(first).or_else(|| text(&first["target"]))?)
    }

    /// Returns the address of the host to which the first published port is confined.
    pub(crate) fn host_address(&self) -> Option<String> {
        let first = &self.keys["ports"][0];
        let of_short_form = || text(first)?.rsplitn(3, ':').nth(2).map(str::to_owned);
        let address = text(&first["host_ip"]).or_else(of_short_form)?;
        match address.trim_matches(['[', ']']).parse().ok()? {
            std::net::IpAddr::V4(address) => Some(address.to_string()),
            std::net::IpAddr::V6(address) => Some(format!("[{address}]")),
        }
    }

    /// Returns the command of `healthcheck`, as one line.
    pub(crate) fn health_check(&self) -> Option<String> {
        match &self.keys["healthcheck"]["test"] {
            Value::Sequence(list) => Some(Vec::from_iter(list.iter().filter_map(text)).join(" ")),
            line => text(line),
        }
    }

    /// Returns the words of `command` or `entrypoint`.
    pub(crate) fn words(&self, key: &str) -> Option<Vec<String>> {
        match &self.keys[key] {
            Value::Sequence(list) => list.iter().map(text).collect(),
            line => shlex::split(&text(line)?),
        }
    }
}

pub(crate) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Returns a value as the container sees it, if no variable is set.
fn text(value: &Value) -> Option<String> {
    let value = scalar(value)?;
    let parts: Vec<String> = value.split("$$").map(|it| words::expand(it, &[])).collect();
    Some(parts.join("$"))
}
