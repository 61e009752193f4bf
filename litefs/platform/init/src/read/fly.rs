//! Reads a fly.toml. `render::fly` edits it.
//!
//! flyctl accepts several spellings of some keys (internal/appconfig/patches.go). Its rules for
//! process groups are in processgroups.go there.

use toml_edit::{ArrayOfTables, DocumentMut, Item, Table, Value};

use crate::Error;

pub(crate) const HEALTH_PATH: &str = "/litefs/health";

/// A fly.toml, with its comments.
#[derive(Debug, Clone)]
pub(crate) struct FlyToml(pub(crate) DocumentMut);

/// What replaces the image's `ENTRYPOINT`, and what replaces its `CMD`.
pub(crate) type Overrides = (Option<Vec<String>>, Option<Vec<String>>);

impl FlyToml {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let parsed = text.parse::<DocumentMut>();
        let mut top = parsed.map_err(|error| Error::syntax("fly.toml", error))?;
        if top.contains_key("mount") {
            let all = [top.remove("mount"), top.remove("mounts")];
            top["mounts"] = list(all.iter().flat_map(|it| tables(it.as_ref())));
        }
        if top.get("services").is_some_and(Item::is_table_like) {
            top["services"] = list(tables(top.get("services")));
        }
        if top.get("env").is_some_and(|env| !env.is_table_like()) {
            top["env"] = Item::Table(tables(top.get("env")).into_iter().flatten().collect());
        }
        if top.get("processes").is_some_and(|it| !it.is_table_like()) {
            top.remove("processes");
        }
        Ok(Self(top))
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
        let listed = || self.0.get("services")?.get(self.service_index());
        self.0.get("http_service").or_else(listed)
    }

    /// Returns the first of `services` that has an HTTP handler, or else the first.
    pub(crate) fn service_index(&self) -> usize {
        let has_http = |service: &Table| {
            let ports = tables(service.get("ports"));
            (ports.iter()).any(|port| names(port.get("handlers")).contains(&"http"))
        };
        let services = tables(self.0.get("services"));
        services.iter().position(has_http).unwrap_or(0)
    }

    /// Returns the services of the nodes' group: `http_service`, and each of `services` with its
    /// index. Without a group's name, a service is taken to be of the group that takes HTTP.
    pub(crate) fn web_services(&self) -> impl Iterator<Item = (Option<usize>, Table)> {
        let of_http = tables(self.0.get("http_service")).into_iter();
        let listed = (0..).map(Some).zip(tables(self.0.get("services")));
        let all = of_http.map(|service| (None, service)).chain(listed);
        all.filter(|(_, service)| self.is_for_nodes(service))
    }

    /// Returns the port of the program, unless the service already leads to litefs's proxy.
    pub(crate) fn port(&self) -> Option<u16> {
        let port = text(self.service()?.get("internal_port")?)?;
        port.parse().ok().filter(|_| !self.checks_litefs())
    }

    /// Returns `kill_timeout` as it is written, and in seconds.
    pub(crate) fn kill_timeout(&self) -> Option<(&Value, u64)> {
        let older = || self.item(&["experimental", "kill_timeout"]);
        let item = self.item(&["kill_timeout"]).or_else(older)?;
        item.as_value().zip(super::words::seconds(&text(item)?))
    }

    /// Returns the path and the headers of the first HTTP check of the program at `port`.
    pub(crate) fn own_check(&self, port: u16) -> Option<(String, Vec<(String, String)>)> {
        let of_service =
            ["checks", "http_checks"].map(|key| tables(self.service().and_then(|it| it.get(key))));
        let named = tables(self.0.get("checks")).into_iter().flatten();
        let named = named.flat_map(|(_, check)| tables(Some(&check)));
        let named = named.filter(|it| it.get("port").and_then(text) == Some(port.to_string()));
        of_service
            .into_iter()
            .flatten()
            .chain(named)
            .find_map(|check| {
                let path = text(check.get("path")?).filter(|it| !it.starts_with(HEALTH_PATH))?;
                let headers = tables(check.get("headers")).into_iter().flatten();
                let headers =
                    headers.filter_map(|(name, value)| Some((name.to_string(), text(&value)?)));
                Some((path, headers.collect()))
            })
    }

    /// Returns whether Fly's proxy stops idle Machines, and starts them for a request. Both keys
    /// are described in "Autostop/autostart Machines" at fly.io.
    pub(crate) fn has_autostop(&self) -> bool {
        let value = |key| Some(text(self.service()?.get(key)?)?.to_lowercase());
        value("auto_stop_machines").is_some_and(|it| ["stop", "suspend", "true"].contains(&&*it))
            && value("auto_start_machines").is_none_or(|it| it != "false")
    }

    pub(crate) fn checks_litefs(&self) -> bool {
        self.0.to_string().contains(HEALTH_PATH)
    }

    /// Returns the keys of a section with their values.
    fn entries(&self, section: &'static str) -> impl Iterator<Item = (&str, &Item)> {
        let table = self.0.get(section).and_then(Item::as_table_like);
        table.into_iter().flat_map(|it| it.iter())
    }

    pub(crate) fn env(&self) -> Vec<(String, String)> {
        let entry = |(name, value): (&str, &Item)| Some((name.to_owned(), text(value)?));
        self.entries("env").filter_map(entry).collect()
    }

    /// Returns the directory at which the nodes' volume is mounted.
    pub(crate) fn volume(&self) -> Option<String> {
        let mounts = tables(self.0.get("mounts"));
        let dir = mounts[self.volume_index()?].get("destination")?.as_str()?;
        Some(dir.trim_end_matches('/').to_owned())
    }

    pub(crate) fn other_group_with_volume(&self) -> Option<String> {
        let mount = tables(self.0.get("mounts")).swap_remove(self.volume_index()?);
        let mut groups = names(mount.get("processes")).into_iter();
        groups.find(|it| *it != self.web_group()).map(str::to_owned)
    }

    pub(crate) fn volume_index(&self) -> Option<usize> {
        let mounts = tables(self.0.get("mounts"));
        (mounts.iter()).position(|it| self.is_for(it, self.web_group()))
    }

    /// A section that names no group belongs to `app`, or else to the first in the alphabet.
    fn is_for(&self, section: &Table, group: &str) -> bool {
        let (all, named) = (self.groups(), names(section.get("processes")));
        let default = all.iter().min_by_key(|it| (**it != "app", **it));
        named.contains(&group) || named.is_empty() && default.is_none_or(|it| *it == group)
    }

    /// Returns whether a section that is for all groups by default is for the nodes.
    pub(crate) fn is_for_nodes(&self, section: &Table) -> bool {
        let named = names(section.get("processes"));
        named.is_empty() || named.contains(&self.web_group())
    }

    /// Returns the other groups that have neither a service nor a volume.
    pub(crate) fn plain_groups(&self) -> Vec<&str> {
        let (mounts, services) = (self.0.get("mounts"), self.0.get("services"));
        let services = [tables(services), tables(self.0.get("http_service"))].concat();
        let mounts = tables(mounts);
        let is_plain = |group: &&str| {
            *group != self.web_group()
                && !mounts.iter().any(|mount| self.is_for(mount, group))
                && !(services.iter()).any(|it| names(it.get("processes")).contains(group))
        };
        self.groups().into_iter().filter(is_plain).collect()
    }

    pub(crate) fn command_of(&self, group: &str) -> Option<Vec<String>> {
        self.words(&["processes", group])
    }

    pub(crate) fn groups(&self) -> Vec<&str> {
        self.entries("processes").map(|it| it.0).collect()
    }

    /// Returns the process group that takes HTTP requests.
    pub(crate) fn web_group(&self) -> &str {
        let named = || self.service()?.get("processes")?.get(0)?.as_str();
        let usual = |group: &&str| (*group != "app", *group != "web");
        let likely = || self.groups().into_iter().min_by_key(usual);
        named().or_else(likely).unwrap_or("app")
    }

    pub(crate) fn start(&self) -> Overrides {
        if let Some(exec) = self.words(&["experimental", "exec"]) {
            return (Some(exec), Some(Vec::new()));
        }
        let group = self.command_of(self.web_group());
        let cmd = group.or(self.words(&["experimental", "cmd"]));
        let is_own = |cmd: &Vec<String>| !cmd[0].ends_with("litefs");
        let entrypoint = self.words(&["experimental", "entrypoint"]);
        (entrypoint, cmd.filter(is_own))
    }

    /// Reads a command line or a list of words. The result is never empty.
    fn words(&self, keys: &[&str]) -> Option<Vec<String>> {
        let item = self.item(keys)?;
        let words: Vec<String> = match item.as_str() {
            Some(line) => shlex::split(line)?,
            None => names(Some(item)).into_iter().map(Into::into).collect(),
        };
        (!words.is_empty()).then_some(words)
    }
}

/// Returns copies of the tables of a section, which may be one table or a list, inline or not.
pub(crate) fn tables(section: Option<&Item>) -> Vec<Table> {
    match section.cloned().map(Item::into_array_of_tables) {
        Some(Ok(all)) => all.into_iter().collect(),
        Some(Err(one)) => one.into_table().into_iter().collect(),
        None => Vec::new(),
    }
}

pub(crate) fn port_of(service: &Table) -> Option<u16> {
    text(service.get("internal_port")?)?.parse().ok()
}

pub(crate) fn list(tables: impl IntoIterator<Item = Table>) -> Item {
    Item::ArrayOfTables(ArrayOfTables::from_iter(tables))
}

fn names(list: Option<&Item>) -> Vec<&str> {
    let values = list.and_then(Item::as_array).into_iter().flatten();
    values.filter_map(Value::as_str).collect()
}

fn text(item: &Item) -> Option<String> {
    Some(match item.as_value()? {
        Value::String(text) => text.value().clone(),
        Value::Integer(number) => number.value().to_string(),
        Value::Float(number) => number.value().to_string(),
        Value::Boolean(flag) => flag.value().to_string(),
        _ => return None,
    })
}
