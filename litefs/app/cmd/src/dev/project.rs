//! Reads what the project deploys: its litefs.yml, and the links and variables of its image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use litefs_config::{self as config, ConfigError, Env};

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
    pub(super) image: Image,
    /// Without a file: what `litefs init` would guess.
    pub(super) draft: litefs_init::Draft,
    pub(super) state: litefs_init::State,
    pub(super) found: super::found::Found,
    /// What earlier starts of this run have shown.
    pub(super) own_ports: Vec<super::ports::OwnPorts>,
    /// The text of mix.exs.
    pub(super) mix: Option<String>,
}

/// What the program finds in production.
#[derive(Debug, Default)]
pub(super) struct Image {
    /// The place of the project's directory. Empty if it is not known.
    pub(super) work_dir: String,
    pub(super) variables: BTreeMap<String, String>,
    /// Each link's target in the mount, and its own path.
    pub(super) links: Vec<(String, String)>,
}

impl Project {
    pub(super) fn read(named: Option<&Path>) -> Result<Project, ConfigError> {
        let here = Some(Path::new("litefs.yml")).filter(|path| path.exists());
        let Some(path) = named.or(here) else {
            return Ok(Project::default());
        };
        let image = Image::read(|path| config::read(Path::new(path)).ok());
        let own = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Project::parse(path, &config::read(path)?, image, own.collect())
    }

    /// `own` are the variables of this process.
    pub(super) fn parse(
        path: &Path,
        text: &str,
        image: Image,
        own: Vec<(String, String)>,
    ) -> Result<Project, ConfigError> {
        let mut known = image.variables.clone();
        known.extend(own);
        for (name, value, _) in STAND_INS {
            let value = image.variables.get(name).map_or(value, String::as_str);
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
            image,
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

impl Image {
    /// Reads the files that `litefs init` has written, with the user's edits: the Dockerfile, or
    /// the script and the drop-in for systemd.
    pub(super) fn read(text_of: impl Fn(&str) -> Option<String>) -> Image {
        let memory = text_of(".litefs/init.json").unwrap_or_default();
        let memory: Value = serde_json::from_str(&memory).unwrap_or_default();
        let written = (memory["files"].as_object().into_iter()).flat_map(|files| files.keys());
        let has_block = |text: &String| text.contains("# litefs init: begin");
        let texts = written.filter(|path| !path.starts_with(".litefs/"));
        let dockerfile = texts.filter_map(|path| text_of(path)).find(has_block);
        let install = text_of(".litefs/install.sh").filter(|_| dockerfile.is_none());
        let mut image = Image::default();
        let added = match install {
            Some(script) => script + &text_of(".litefs/litefs.conf").unwrap_or_default(),
            None => {
                let text = dockerfile.or_else(|| text_of("Dockerfile"));
                let text = text.unwrap_or_default().replace("\r\n", "\n");
                let (work_dir, variables) = litefs_init::image_settings(&text);
                image.work_dir = work_dir.trim_end_matches('/').to_owned();
                image.variables.extend(variables);
                let block = text.split_once("# litefs init: begin");
                block.unwrap_or_default().1.to_owned()
            }
        };
        added.lines().for_each(|line| image.take(line));
        image
    }

    fn take(&mut self, line: &str) {
        let line = match line.strip_prefix("Environment=") {
            Some(pair) => format!("ENV {}", pair.replace("%%", "%")),
            None => line.to_owned(),
        };
        let words = shlex::split(&line).unwrap_or_default();
        match Vec::from_iter(words.iter().map(String::as_str))[..] {
            ["RUN", "ln", "-sf", "--", target, path] | ["link", target, path] => {
                self.links.push((target.to_owned(), path.to_owned()));
            }
            ["ENV", pair] => {
                let pair = pair.split_once('=');
                (self.variables).extend(pair.map(|(name, value)| (name.into(), value.into())));
            }
            _ => {}
        }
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
        let project = Project::parse(Path::new("x"), text, Image::default(), own).unwrap();
        assert_eq!(project.unset, ["KEY"]);
        assert_eq!(
            project.settings["exec"],
            "app --key= --home /h -p {port} {db}"
        );
    }

    #[test]
    fn links_and_variables_are_read_from_what_init_writes_for_each_target() {
        for target in ["compose", "systemd"] {
            let dir = tempfile::tempdir().unwrap();
            let dockerfile = "FROM python\nWORKDIR /app\n";
            std::fs::write(dir.path().join("Dockerfile"), dockerfile).unwrap();
            let line = format!(
                "litefs init {} --yes --target {target} --image litefs --port 8000 \
                 --command 'sh -c \"app $PORT\"' --database 'my data/site.db'",
                dir.path().display()
            );
            let words = shlex::split(&line).unwrap().into_iter().map(Into::into);
            assert_eq!(crate::main(words, |_| unreachable!()), 0);
            let image = Image::read(|path| std::fs::read_to_string(dir.path().join(path)).ok());
            let link = ("/litefs/site.db".to_owned(), "my data/site.db".to_owned());
            assert_eq!(image.links, [link], "{target}");
            assert_eq!(image.variables["PORT"], "8000", "{target}");
        }
    }
}
