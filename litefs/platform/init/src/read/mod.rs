//! Finds and parses the project's files. The target decides which of them count.

pub(crate) mod compose;
pub(crate) mod config;
pub(crate) mod dependencies;
pub(crate) mod dockerfile;
pub(crate) mod executable;
pub(crate) mod fly;
mod framework;
pub(crate) mod installed;
pub(crate) mod kamal;
pub(crate) mod location;
pub(crate) mod mounts;
pub(crate) mod words;

use clap::ValueEnum as _;

use crate::Error;
use crate::args::Target;
use crate::memory::{Memory, NO_DIGEST, digest};
use crate::plan::{Fact, Reasons};
use crate::project::{Project, inside};
use compose::Service;
use config::OwnConfig;
use dockerfile::Dockerfile;
use fly::FlyToml;
use framework::Framework;
use kamal::Kamal;

const DOCKERFILES: [&str; 7] = [
    "Dockerfile",
    "Containerfile",
    "docker/Dockerfile",
    "deploy/Dockerfile",
    "other/Dockerfile",
    "scripts/Dockerfile",
    "build/Dockerfile",
];
const COMPOSE_FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yaml",
    "docker-compose.yml",
];
/// Under this name, later runs find the service that runs a published image.
const PUBLISHED: &str = "service-with-the-image";
const CONFIGS: [&str; 3] = ["litefs.yml", "etc/litefs.yml", "config/litefs.yml"];

/// A variable that the program gets, and the file that sets it.
#[derive(Debug, Clone)]
pub(crate) struct Variable {
    pub(crate) name: String,
    pub(crate) value: String,
    pub(crate) file: String,
}

/// Everything that the later steps look at.
pub(crate) struct Inputs<'a> {
    pub(crate) project: &'a Project<'a>,
    pub(crate) memory: &'a Memory,
    pub(crate) target: Target,
    /// Only for a target that builds an image.
    pub(crate) dockerfile: Option<Dockerfile>,
    /// Only for Fly.
    pub(crate) fly: Option<FlyToml>,
    /// Only for Compose.
    pub(crate) service: Option<Service>,
    /// Only without a file of the target.
    pub(crate) kamal: Option<Kamal>,
    pub(crate) config: Option<OwnConfig>,
    pub(crate) framework: Framework,
    /// The paths of the program's source files.
    pub(crate) sources: Vec<String>,
}

impl<'a> Inputs<'a> {
    pub(crate) fn read(
        project: &'a Project<'a>,
        memory: &'a Memory,
        reasons: &mut Reasons,
    ) -> Result<Self, Error> {
        let fact = target(project, memory);
        let target = fact.value;
        reasons.say("target", target.name(), &fact.reason);
        let mut inputs = Self {
            project,
            memory,
            target,
            dockerfile: None,
            fly: None,
            service: None,
            kamal: None,
            config: None,
            framework: Framework::default(),
            sources: project.sources(),
        };
        if let (Target::Fly, Some(text)) = (target, project.text("fly.toml")) {
            inputs.fly = Some(FlyToml::parse(&text)?);
        }
        inputs.service = inputs.read_service()?;
        // `rails new` writes that file for every project. A fly.toml of init does not replace it.
        let is_own = |fly: &FlyToml| !fly.0.to_string().starts_with(config::HEADER);
        let has_platform = inputs.fly.as_ref().is_some_and(is_own) || inputs.service.is_some();
        if let (false, Some(text)) = (has_platform, project.text(kamal::PATH)) {
            project.check_yaml_size(kamal::PATH, &text)?;
            inputs.kamal = Kamal::parse(&text).unwrap_or_else(|_| {
                let remedy = "Give its volume, workers and variables yourself";
                reasons.warn(format!(
                    "{} is no YAML until its ERB has run. {remedy}.",
                    kamal::PATH
                ));
                None
            });
        }
        if target.has_image() {
            inputs.dockerfile = inputs.read_dockerfile()?;
        }
        // An earlier run may have made its plan without such a service.
        let may_be_published = !inputs.is_set_up() || inputs.flag(PUBLISHED).is_some();
        if inputs.service.is_none() && inputs.kamal.is_none() && may_be_published {
            inputs.service = inputs.read_service()?;
            let name = inputs
                .service
                .iter()
                .map(|it| Fact::new(it.name.clone(), &it.path));
            reasons.kept.extend(name.map(|it| (PUBLISHED, it)));
        }
        inputs.config = inputs.read_config()?;
        inputs.framework = Framework::detect(project);
        Ok(inputs)
    }

    pub(crate) fn flag(&self, flag: &str) -> Option<Fact> {
        self.memory.flag(flag)
    }

    /// Returns each line of a flag.
    pub(crate) fn list(&self, flag: &str) -> Vec<Fact> {
        let Fact { value, reason, .. } = self.flag(flag).unwrap_or(Fact::new(String::new(), ""));
        Vec::from_iter(value.lines().map(|it| Fact::new(it.to_owned(), &reason)))
    }

    /// Returns the keys of the litefs.yml that an earlier run has written, or null.
    pub(crate) fn earlier(&self) -> yaml_serde::Value {
        let text = self.project.text("litefs.yml").unwrap_or_default();
        OwnConfig::parse("", &text)
            .map(|it| it.keys)
            .unwrap_or_default()
    }

    /// Tells whether an earlier run has written litefs.yml.
    pub(crate) fn is_set_up(&self) -> bool {
        self.memory.digests.contains_key("litefs.yml")
            || (self.project.text("litefs.yml")).is_some_and(|it| it.starts_with(config::HEADER))
    }

    /// Returns the flag that names a directory with state here.
    pub(crate) fn directory_flag(&self) -> &'static str {
        match self.target.has_image() && !self.is_set_up() {
            true => "--volume",
            false => "--files",
        }
    }

    /// Returns the lines of the project's .ini files with which uWSGI starts further programs.
    pub(crate) fn daemons(&self) -> Vec<Fact> {
        let of_file = |path: &String| {
            let text = self.project.small_text(path).unwrap_or_default();
            let lines = text.lines().filter(|it| it.starts_with("attach-daemon"));
            Vec::from_iter(lines.map(|line| Fact::new(line.to_owned(), path)))
        };
        let files = self.sources.iter().filter(|it| it.ends_with("ini"));
        files.flat_map(of_file).collect()
    }

    /// Returns the text of a generated file that the user has edited.
    pub(crate) fn edited(&self, path: &str) -> Option<String> {
        let written = self.memory.digests.get(path)?;
        self.project
            .text(path)
            .filter(|text| digest(text.as_bytes()) != *written)
    }

    /// Returns each variable once. The platform's file wins over the Dockerfile.
    pub(crate) fn variables(&self) -> Vec<Variable> {
        let (service, image) = (self.service.as_ref(), self.dockerfile.as_ref());
        let files = [
            self.fly.as_ref().map(|fly| ("fly.toml", fly.env())),
            service.map(|it| (it.path.as_str(), it.env())),
            self.kamal.as_ref().map(|it| (kamal::PATH, it.env())),
            image.map(|it| (it.path.as_str(), it.stage.env.clone())),
        ];
        let mut all: Vec<Variable> = Vec::new();
        for (file, env) in files.into_iter().flatten() {
            for (name, value) in env {
                let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
                if is_name && !all.iter().any(|known| known.name == name) {
                    let file = file.to_owned();
                    all.push(Variable { name, value, file });
                }
            }
        }
        all
    }

    pub(crate) fn variable(&self, name: &str) -> Option<Variable> {
        self.variables().into_iter().find(|it| it.name == name)
    }

    /// Tells whether the program's system can run a shell script.
    pub(crate) fn has_shell(&self) -> bool {
        self.dockerfile.as_ref().is_none_or(Dockerfile::has_shell)
    }

    fn read_service(&self) -> Result<Option<Service>, Error> {
        let path = self.project.first(&COMPOSE_FILES);
        let Some(path) = path.filter(|_| self.target == Target::Compose) else {
            return Ok(None);
        };
        let text = self.project.text(path).unwrap_or_default();
        self.project.check_yaml_size(path, &text)?;
        Service::parse(path, &text, self.dockerfile.as_ref().map(|it| &it.stage))
    }

    fn read_dockerfile(&self) -> Result<Option<Dockerfile>, Error> {
        // flyctl joins the path to the project's directory, also if it begins with a slash.
        let of_fly = || self.fly.as_ref()?.string(&["build", "dockerfile"]);
        let named = (self.flag("dockerfile").map(|flag| flag.value))
            .or_else(|| Some(of_fly()?.trim_start_matches('/').to_owned()))
            .or_else(|| self.service.as_ref()?.dockerfile())
            .or_else(|| self.kamal.as_ref()?.of_builder("dockerfile"));
        let Some(path) = named.as_deref().or(self.project.first(&DOCKERFILES)) else {
            return Ok(None);
        };
        let (path, text) = self.named_file(path, "name the Dockerfile with --dockerfile")?;
        match dockerfile::excess(&text) {
            Some(problem) => Err(Error::file(
                path,
                problem,
                "name a shorter one with --dockerfile",
            )),
            None => {
                let stage = self.stage().map(|it| it.value);
                Ok(Some(Dockerfile::parse_up_to(path, &text, stage.as_deref())))
            }
        }
    }

    /// Returns the stage that the platform builds, if it names one.
    pub(crate) fn stage(&self) -> Option<Fact> {
        let of_fly = |key| self.fly.as_ref()?.string(&["build", key]);
        let of_fly = of_fly("build_target").or(of_fly("build-target"));
        let of_service = || {
            let service = self.service.as_ref()?;
            Some(Fact::new(service.stage()?, &service.path))
        };
        let of_kamal = || {
            Some(Fact::new(
                self.kamal.as_ref()?.of_builder("target")?,
                kamal::PATH,
            ))
        };
        (self.flag("stage"))
            .or(of_fly.map(|name| Fact::moved(name, "fly.toml")))
            .or_else(of_service)
            .or_else(of_kamal)
    }

    fn read_config(&self) -> Result<Option<OwnConfig>, Error> {
        let copied = self.dockerfile.iter().flat_map(|file| &file.configs);
        let paths: Vec<&str> = copied.map(String::as_str).chain(CONFIGS).collect();
        let named = self.flag("config").map(|flag| flag.value);
        let Some(path) = named.as_deref().or(self.project.first(&paths)) else {
            return Ok(None);
        };
        let (path, text) = self.named_file(path, "name your litefs.yml with --config")?;
        self.project.check_yaml_size(path, &text)?;
        let is_generated = self
            .memory
            .digests
            .get(path)
            .is_some_and(|it| it != NO_DIGEST);
        let is_own = !is_generated && !text.starts_with(config::HEADER);
        is_own.then(|| OwnConfig::parse(path, &text)).transpose()
    }

    fn named_file<'p>(
        &self,
        path: &'p str,
        remedy: &'static str,
    ) -> Result<(&'p str, String), Error> {
        let found = inside(path).and_then(|path| Some((path, self.project.text(path)?)));
        self.project.check_reads()?;
        found.ok_or_else(|| Error::file(path, "the project has no such file", remedy))
    }
}

fn target(project: &Project<'_>, memory: &Memory) -> Fact<Target> {
    let by_file = |target, paths: &[&str]| {
        let reason = format!("the project has {}; see --target", project.first(paths)?);
        Some(Fact::new(target, reason))
    };
    let named = |flag: Fact| {
        let target = Target::from_str(&flag.value, false).ok()?;
        Some(Fact::new(target, flag.reason))
    };
    let (flag, dockerfile) = (memory.flag("target"), memory.flag("dockerfile"));
    flag.and_then(named)
        .or_else(|| by_file(Target::Fly, &["fly.toml"]))
        .or_else(|| by_file(Target::Compose, &COMPOSE_FILES))
        .or_else(|| by_file(Target::Compose, &DOCKERFILES))
        .or(dockerfile.map(|flag| Fact::new(Target::Compose, flag.reason)))
        .unwrap_or_else(|| Fact::new(Target::Systemd, "no Dockerfile was found; see --target"))
}
