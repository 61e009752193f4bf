//! Recognises the framework by the project's dependencies, and knows its defaults.

use std::collections::BTreeSet;

use serde_json::Value;

use super::dependencies;
use crate::plan::{Fact, Reasons};
use crate::project::Project;

/// Files that list dependencies, with their language. package.json counts only without them:
/// projects of all languages have one for their assets.
const MANIFESTS: [(&str, &str); 9] = [
    ("Gemfile", "Ruby"),
    ("composer.json", "PHP"),
    ("mix.exs", "Elixir"),
    ("go.mod", "Go"),
    ("Cargo.toml", "Rust"),
    ("requirements.txt", "Python"),
    ("pyproject.toml", "Python"),
    ("Pipfile", "Python"),
    ("manage.py", "Python"),
];

/// A dependency, the framework that it stands for, and that framework's port.
const FRAMEWORKS: [(&str, &str, Option<u16>); 11] = [
    ("rails", "Rails", Some(3000)),
    ("django", "Django", Some(8000)),
    ("laravel/framework", "Laravel", Some(8000)),
    ("phoenix", "Phoenix", Some(4000)),
    ("next", "Next.js", Some(3000)),
    ("@remix-run/serve", "Remix", Some(3000)),
    ("@react-router/serve", "React Router", Some(3000)),
    ("@hocuspocus/server", "Hocuspocus", None),
    ("express", "Express", Some(3000)),
    ("fastapi", "FastAPI", Some(8000)),
    ("flask", "Flask", None),
];

/// The framework, or the language if there is none.
#[derive(Debug, Default)]
pub(crate) struct Framework {
    pub(crate) name: &'static str,
    pub(crate) language: &'static str,
    pub(crate) port: Option<u16>,
    /// The manifests that the project has.
    files: Vec<&'static str>,
    /// The names in the manifests, in lowercase.
    dependencies: BTreeSet<String>,
    /// package.json, if Node runs the program.
    package: Value,
}

impl Framework {
    pub(crate) fn detect(project: &Project<'_>) -> Self {
        let (mut found, mut files) = (Self::default(), Vec::new());
        for (path, language) in MANIFESTS {
            let Some(text) = project.text(path) else {
                continue;
            };
            found.dependencies.extend(dependencies::names(path, &text));
            if files.is_empty() {
                found.name = language;
            }
            files.push(path);
        }
        if let (true, Some(text)) = (files.is_empty(), project.text("package.json")) {
            found.package = serde_json::from_str(&text).unwrap_or_default();
            (found.dependencies).extend(dependencies::names("package.json", &text));
            (found.name, files) = ("Node", vec!["package.json"]);
        }
        found.language = found.name;
        if let Some((_, name, port)) = FRAMEWORKS.into_iter().find(|it| found.uses(it.0)) {
            (found.name, found.port) = (name, port);
        }
        Self { files, ..found }
    }

    pub(crate) fn show(&self, reasons: &mut Reasons) {
        match self.files.is_empty() {
            true => reasons.say("framework", "none", "no list of dependencies was found"),
            false => reasons.say("framework", self.name, &self.files.join(", ")),
        }
    }

    pub(crate) fn uses(&self, dependency: &str) -> bool {
        self.dependencies.contains(dependency)
    }

    /// Returns the framework's usual command line.
    pub(crate) fn command(&self) -> Option<Fact> {
        let line = match self.name {
            "Rails" => "bin/rails server -e production",
            _ if self.script("start").is_some() => "npm start",
            _ => return None,
        };
        Some(self.usual(line))
    }

    pub(crate) fn migration(&self, project: &Project<'_>) -> Option<Fact> {
        let has = |path| project.has(path);
        let by_file = |path, line: &str| has(path).then(|| Fact::new(line.to_owned(), path));
        let by_script = |name| {
            let reason = format!("the script {name} in package.json");
            self.script(name)
                .map(|_| Fact::new(format!("npm run {name}"), reason))
        };
        match self.name {
            "Rails" => Some(self.usual("bin/rails db:prepare")),
            "Django" => by_file("manage.py", "python3 manage.py migrate --noinput"),
            "Laravel" => Some(self.usual("php artisan migrate --force")),
            "Phoenix" => by_file("rel/overlays/bin/migrate", "bin/migrate"),
            _ => by_file("prisma/migrations", "npx prisma migrate deploy")
                .or_else(|| by_file("alembic.ini", "alembic upgrade head"))
                .or_else(|| by_script("db:migrate"))
                .or_else(|| by_script("migrate")),
        }
    }

    pub(crate) fn script(&self, name: &str) -> Option<&str> {
        self.package["scripts"][name].as_str()
    }

    fn usual(&self, line: &str) -> Fact {
        Fact::new(line.to_owned(), format!("usual for {}", self.name))
    }
}
