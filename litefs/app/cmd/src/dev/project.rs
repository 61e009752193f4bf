//! Reads what the project deploys: its litefs.yml, and the plan of `litefs init`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::Value;

use litefs_config::{self as config, ConfigError, Env};
use litefs_init::{Draft, State};

/// While the file is read, these values stand for the variables that differ by region. A
/// placeholder such as `{db}` would change the meaning of the YAML.
const STAND_INS: [(&str, &str, &str); 5] = [
    ("PORT", "64917", "{port}"),
    ("DATABASE_PATH", "LITEFS_DEV_DB", "{db}"),
    ("LITEFS_DIR", "LITEFS_DEV_DIR", "{dir}"),
    ("LITEFS_REGION", "LITEFS_DEV_REGION", "{region}"),
    ("LITEFS_URL", "LITEFS_DEV_URL", "{url}"),
];

/// The project in the working directory. The default is one without a litefs.yml.
#[derive(Debug, Default)]
pub(super) struct Project {
    pub(super) file: Option<PathBuf>,
    pub(super) settings: Value,
    /// The databases for which `litefs init` has written that file.
    pub(super) databases: Vec<String>,
    /// The variables that `exec` uses, and that have no value here.
    pub(super) unset: Vec<String>,
    pub(super) draft: Draft,
    pub(super) state: State,
    pub(super) found: super::found::Found,
    /// What earlier starts of this run have shown.
    pub(super) own_ports: Vec<super::ports::OwnPorts>,
    /// The text of mix.exs.
    pub(super) mix: Option<String>,
}

/// Returns the plan of `litefs init` for this directory.
pub(super) fn draft(seen: State) -> Draft {
    litefs_init::draft(".".as_ref(), &crate::init::Litefs, seen).unwrap_or_else(|error| Draft {
        why_once: Some("`litefs init` cannot read the project".to_owned()),
        gaps: vec![format!("project: {error}")],
        ..Draft::default()
    })
}

impl Project {
    pub(super) fn read(named: Option<&Path>, draft: Draft) -> Result<Project, ConfigError> {
        let here = Some(Path::new("litefs.yml")).filter(|path| path.exists());
        let Some(path) = named.or(here) else {
            return Ok(Project {
                draft,
                ..Project::default()
            });
        };
        let own = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Project::parse(path, &config::read(path)?, draft, own.collect())
    }

    /// `own` are the variables of this process.
    pub(super) fn parse(
        path: &Path,
        text: &str,
        draft: Draft,
        own: Vec<(String, String)>,
    ) -> Result<Project, ConfigError> {
        let mut known = draft.variables.clone();
        known.extend(own);
        for (name, value, _) in STAND_INS {
            let value = draft.variables.get(name).map_or(value, String::as_str);
            known.insert(name.to_owned(), value.to_owned());
        }
        let env = |more: Option<&str>| {
            let more = more.map(|name| (name.to_owned(), "1".to_owned()));
            Env::new(known.clone().into_iter().chain(more), config::os_hostname())
        };
        let read = |env: Env| config::document(&config::expand(text, &env)?);
        // The keys of the platform may be invalid without its variables. They are not used here.
        let mut settings = read(env(None))
            .or_else(|error| read(env(None).with_unset_as("1")).map_err(|_| error))
            .map_err(ConfigError::without_secrets)?;
        let is_used = |name: &&str| {
            env(None).get(name).is_none()
                && read(env(Some(name))).is_ok_and(|other| other["exec"] != settings["exec"])
        };
        let unset = names_in(text).into_iter().filter(is_used);
        let unset = unset.map(str::to_owned).collect();
        if let Some(exec) = settings.get_mut("exec") {
            put_placeholders(exec);
        }
        Ok(Project {
            file: Some(path.to_owned()),
            settings,
            databases: litefs_init::planned_databases(text),
            unset,
            draft,
            ..Project::default()
        })
    }
}

/// Returns the words behind a `$`.
fn names_in(text: &str) -> BTreeSet<&str> {
    let is_gap = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    let tails = text.split('$').skip(1);
    let names = tails.filter_map(|tail| tail.trim_start_matches('{').split(is_gap).next());
    names.filter(|name| !name.is_empty()).collect()
}

fn put_placeholders(value: &mut Value) {
    match value {
        Value::String(text) => {
            for (_, stand_in, placeholder) in STAND_INS {
                *text = text.replace(stand_in, placeholder);
            }
        }
        Value::Array(entries) => entries.iter_mut().for_each(put_placeholders),
        Value::Object(entry) => entry.values_mut().for_each(put_placeholders),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_without_a_value_is_named_only_if_the_program_needs_it() {
        let text = "lease: {hostname: '${FLY_MACHINE_ID}'}\n\
            exec: app --key=$KEY --home $HOME -p $PORT ${DATABASE_PATH}";
        let own = vec![("HOME".to_owned(), "/h".to_owned())];
        let project = Project::parse(Path::new("x"), text, Draft::default(), own).unwrap();
        assert_eq!(project.unset, ["KEY"]);
        assert_eq!(
            project.settings["exec"],
            "app --key= --home /h -p {port} {db}"
        );
    }
}
