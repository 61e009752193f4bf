//! Finds the keys of the section `deploy`.

use super::Program;
use crate::args::Target;
use crate::plan::{Fact, Reasons};
use crate::read::installed::DROP_IN;
use crate::read::{Inputs, compose, words};

/// The generated files that have the time to stop.
pub(crate) const COMPOSE_FILE: &str = "compose.litefs.yml";
pub(crate) const MANIFESTS: &str = "deploy/litefs.k8s.yml";
const CHART_OBJECTS: &str = "deploy/litefs-chart/templates/litefs.yaml";

/// The platforms' files give a node at least this time to stop.
pub(crate) const STOP_SECONDS: u64 = 60;
/// A pod's `preStop` may use this much of its grace period.
const DRAIN_SECONDS: u64 = 15;

/// How a node starts, checks, stops and names its release.
#[derive(Debug)]
pub(crate) struct Deploy {
    pub(crate) check: String,
    pub(crate) stop_seconds: u64,
    /// The working directory has the program's code.
    pub(crate) has_sources: bool,
}

pub(super) fn find(
    inputs: &Inputs<'_>,
    program: &Program,
    port: u16,
    reasons: &mut Reasons,
) -> Deploy {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/:.-_~?=&%+,".contains(c);
    let mut checks = checks(inputs, port).into_iter().flatten();
    let check = checks.find(|it| it.value.chars().all(is_plain));
    let check = check.unwrap_or_else(|| Fact::new("/".to_owned(), "no health check was found"));
    let reason = format!(
        "{}. A new release must respond below 500 here",
        check.reason
    );
    reasons.say("check", &check.value, &reason);
    let has_sources = match &inputs.dockerfile {
        Some(file) => !file.stage.workdir.trim_matches('/').is_empty(),
        None => {
            !inputs.framework.name.is_empty() || program.command.iter().any(|it| is_own_code(it))
        }
    };
    if !has_sources && !inputs.target.has_image() {
        reasons.warn(
            "The program's code seems to lie outside this directory. List it under `deploy.sources` \
             in litefs.yml. Until then, each start migrates, and a failed release is not undone.",
        );
    }
    Deploy {
        check: check.value,
        stop_seconds: stop_seconds(inputs).unwrap_or(STOP_SECONDS).max(1),
        has_sources,
    }
}

/// Returns whether a word of a command is a relative path of a script or an executable.
fn is_own_code(word: &str) -> bool {
    let is_executable = ["./", "bin/"].iter().any(|dir| {
        word.strip_prefix(dir)
            .is_some_and(|name| !name.contains('.'))
    });
    is_executable
        || !word.starts_with(['/', '-'])
            && !word.starts_with("..")
            && [".py", ".js", ".mjs", ".ts", ".rb", ".php", ".jar"]
                .iter()
                .any(|it| word.ends_with(it))
}

/// Returns the project's own health checks, and then that of its framework.
fn checks(inputs: &Inputs<'_>, port: u16) -> [Option<Fact>; 4] {
    let of_fly = inputs.fly.as_ref().and_then(|fly| {
        let (path, headers) = fly.own_check(port)?;
        Some(Fact::new(page(&path, &headers), "the check in fly.toml"))
    });
    let of_service = inputs.service.as_ref().and_then(|service| {
        let page = page_of_command(&service.health_check()?, port)?;
        Some(Fact::new(page, format!("healthcheck in {}", service.path)))
    });
    let of_image = inputs.dockerfile.as_ref().and_then(|file| {
        let page = page_of_command(&file.stage.health_check, port)?;
        Some(Fact::new(page, format!("HEALTHCHECK in {}", file.path)))
    });
    [of_fly, of_service, of_image, usual_check(inputs)]
}

/// Returns the page of the program that a command such as curl requests.
fn page_of_command(line: &str, port: u16) -> Option<String> {
    let is_gap = |c: char| c.is_whitespace() || "\"'`,;|()\\".contains(c);
    let words = Vec::from_iter(line.split(is_gap).filter(|it| !it.is_empty()));
    let path = words.iter().find_map(|word| {
        let url = word.trim_start_matches("http://");
        let hosts = ["localhost", "127.0.0.1", "0.0.0.0", "[::1]"];
        let rest = hosts.iter().find_map(|host| url.strip_prefix(host))?;
        let (named, path) = rest.split_once('/').unwrap_or((rest, ""));
        (named == format!(":{port}") || named.contains("PORT") || named.is_empty() && port == 80)
            .then_some(path)
    })?;
    let headers = words.windows(2).filter_map(|pair| {
        let (name, value) = pair[0].split_once(':')?;
        Some((
            name.to_owned(),
            if value.is_empty() { pair[1] } else { value }.to_owned(),
        ))
    });
    Some(page(path, &Vec::from_iter(headers)))
}

/// Returns a path, or a URL if the headers name a host or HTTPS.
fn page(path: &str, headers: &[(String, String)]) -> String {
    let header = |name| Some(&*headers.iter().find(|it| it.0.eq_ignore_ascii_case(name))?.1);
    let path = path.trim_start_matches('/');
    match (
        header("x-forwarded-proto"),
        header("host").filter(|it| !it.is_empty()),
    ) {
        (Some("https"), host) => format!("https://{}/{path}", host.unwrap_or("localhost")),
        (_, Some(host)) => format!("http://{host}/{path}"),
        (_, None) => format!("/{path}"),
    }
}

fn usual_check(inputs: &Inputs<'_>) -> Option<Fact> {
    // Returns the first string on the line that has `sign`.
    let route = |path: &str, sign: &str| {
        let text = inputs.project.text(path)?;
        let line = text
            .lines()
            .find(|it| it.contains(sign) && !it.trim_start().starts_with(['#', '/']))?;
        Some(Fact::new(page(line.split(['"', '\'']).nth(1)?, &[]), path))
    };
    match inputs.framework.name {
        "Rails" => route("config/routes.rb", "rails/health#show"),
        "Laravel" => route("bootstrap/app.php", "  health:"),
        // Django responds to any other host with 400, before it reaches the program's code.
        "Django" => inputs.sources.iter().find_map(|path| {
            let text = inputs
                .project
                .small_text(path)
                .filter(|_| path.contains("settings"))?;
            let (_, list) = text.split_once("\nALLOWED_HOSTS = [")?;
            let host = list
                .trim_start()
                .strip_prefix(['"', '\''])?
                .split(['"', '\''])
                .next()?;
            let host = Some(host.trim_start_matches('.')).filter(|it| it.contains('.'))?;
            Some(Fact::new(
                format!("https://{host}/"),
                format!("ALLOWED_HOSTS in {path}"),
            ))
        }),
        _ => None,
    }
}

/// Returns the time from SIGTERM to SIGKILL, if the user has chosen one.
fn stop_seconds(inputs: &Inputs<'_>) -> Option<u64> {
    let edited = |paths: &[&str], key: &str| {
        let texts = Vec::from_iter(paths.iter().filter_map(|path| inputs.edited(path)));
        let lines = texts.iter().flat_map(|text| text.lines());
        let values = lines.filter_map(|line| line.trim().strip_prefix(key)?.split('#').next());
        values.filter_map(words::seconds).min()
    };
    match inputs.target {
        Target::Fly => {
            let (_, seconds) = inputs.fly.as_ref()?.kill_timeout()?;
            // The first run raises a short time. Later runs keep the user's edits.
            (seconds >= STOP_SECONDS || inputs.memory.digests.contains_key("fly.toml"))
                .then_some(seconds)
        }
        Target::Compose => {
            edited(&[COMPOSE_FILE], "stop_grace_period:").or(Some(grace_of_service(inputs)))
        }
        Target::Kubernetes => {
            let key = "terminationGracePeriodSeconds:";
            Some(edited(&[MANIFESTS, CHART_OBJECTS], key)?.saturating_sub(DRAIN_SECONDS))
        }
        Target::Systemd => edited(&[DROP_IN], "TimeoutStopSec="),
    }
}

/// Returns the seconds of `stop_grace_period` that the nodes inherit from the project's service.
pub(crate) fn grace_of_service(inputs: &Inputs<'_>) -> u64 {
    let own = inputs
        .service
        .as_ref()
        .and_then(|it| compose::scalar(&it.keys["stop_grace_period"]));
    own.and_then(|it| words::seconds(&it))
        .unwrap_or(0)
        .max(STOP_SECONDS)
}
