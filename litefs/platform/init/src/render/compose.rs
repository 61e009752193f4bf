//! Writes a Compose file with one service for each node, beside the project's own file.

use yaml_serde::Value;

use super::{Context, Deployment, NEW_TAG, ROLLOUT_PATIENCE, SECRET};
use crate::changes::Output;
use crate::inspect::backup::ENV_FILE;
use crate::inspect::deploy::{COMPOSE_FILE as PATH, grace_of_service};
use crate::plan::{Commands, Reasons};
use crate::quote::{self, yaml, yaml_unexpanded};
use crate::read::compose::{Service, scalar};
use crate::read::mounts::is_of_host;

const FIRST_HOST_PORT: usize = 8080;
/// Each node gets these keys of the project's service as they are.
const COPIED_KEYS: &str = "dns extra_hosts platform shm_size sysctls tmpfs ulimits";
/// The nodes' file has its own form of these.
const REPLACED_KEYS: &str = "build command container_name entrypoint env_file environment expose \
    healthcheck image init ports pull_policy restart stop_grace_period user volumes";

pub(super) fn deployment(cx: &Context<'_>, reasons: &mut Reasons) -> Deployment {
    let (app, service) = (cx.app, cx.inputs.service.as_ref());
    let host = service.and_then(|it| it.host_address());
    let host = host.map(|address| address + ":").unwrap_or_default();
    let (mut services, mut volumes) = (String::new(), Vec::new());
    for (node, host_port) in app.regions.iter().zip(FIRST_HOST_PORT..) {
        let values = [
            ("node", &*yaml(node)),
            (
                "ports",
                &format!("{host}{host_port}:{}", app.ports.public()),
            ),
            ("volume", &mounts(cx, node, &mut volumes)),
        ];
        services += &quote::fill(include_str!("../../templates/compose-node.yml"), &values);
        if host_port == FIRST_HOST_PORT {
            services += "    build: *build\n";
        }
    }
    let keys = service.map_or(&Value::Null, |it| &it.keys);
    let args = match &keys["build"]["args"] {
        Value::Null => String::new(),
        args => format!("  args: {}\n", flow(args)),
    };
    let mut env_file = match &keys["env_file"] {
        Value::Null => "[{path: .env.production, required: false}]".to_owned(),
        Value::String(file) if cx.has_env_file() => format!("[{}]", yaml(file)),
        files => flow(files),
    };
    if cx.has_env_file() {
        let first = format!("[{{path: {ENV_FILE}, required: false}}, ");
        env_file = env_file.replacen('[', &first, 1);
    }
    let test = format!("CMD {}", cx.health_command("1s"));
    let test = Vec::from_iter(test.split(' ').map(yaml)).join(", ");
    let values = [
        ("name", &*yaml(&format!("{}-litefs", app.name))),
        ("dockerfile", &yaml_unexpanded(cx.dockerfile_path())),
        ("environment", &environment(cx)),
        ("image", &yaml(&image(cx))),
        ("args", &args),
        ("own", &own_keys(cx, keys, reasons)),
        ("env_file", &env_file),
        ("grace", &grace_of_service(cx.inputs).to_string()),
        ("test", &format!("[{test}]")),
        ("patience", ROLLOUT_PATIENCE),
        ("services", &services),
        ("volumes", &volumes.concat()),
        ("secret", SECRET),
    ];
    let text = quote::fill(include_str!("../../templates/compose.yml"), &values);
    let last_port = FIRST_HOST_PORT + app.regions.len().saturating_sub(1);
    if let Some(service) = service {
        let (path, name) = (&service.path, &service.name);
        reasons.warn(format!(
            "The image now starts litefs, so run {PATH} in place of `{name}` in {path}. It has \
             that service's variables and build arguments."
        ));
        if !service.keys["ports"].is_null() {
            reasons.warn_of_first_deploy(&format!(
                "the ports {FIRST_HOST_PORT} to {last_port} replace those that `{name}` publishes. \
                 Point your reverse proxy at them, or edit `ports` in {PATH}."
            ));
        }
        let sources = Vec::from_iter(app.places.adopted.iter().map(|it| it.source.as_str()));
        if !sources.is_empty() {
            let named = sources.iter().filter(|it| !is_of_host(it));
            let create = Vec::from_iter(
                named.map(|it| format!("docker volume create {}", quote::shell(it))),
            );
            let create = (!create.is_empty()).then(|| {
                format!(
                    " If it has never run, begin with `{}`.",
                    create.join(" && ")
                )
            });
            reasons.warn_of_first_deploy(&format!(
                "the command stops `{name}` and its workers, and litefs takes the data of {} over. \
                 That needs free room for twice the data. The originals stay there, in \
                 before-litefs.{}",
                sources.join(" and "),
                create.unwrap_or_default()
            ));
        }
        if !service.others.is_empty() {
            let others = service.others.join(", ");
            reasons.warn(format!(
                "Copy the services that the program needs to {PATH}: {others}."
            ));
        }
    }
    let reason = format!("a service for each node, on ports {FIRST_HOST_PORT} to {last_port}");
    (vec![Output::new(PATH, text, &reason)], commands(cx))
}

/// Returns the lines that the nodes copy from the project's service, and names the other keys.
fn own_keys(cx: &Context<'_>, keys: &Value, reasons: &mut Reasons) -> String {
    let (mut lines, mut dropped) = (String::new(), Vec::new());
    for (key, value) in keys.as_mapping().into_iter().flatten() {
        let key = key.as_str().unwrap_or_default();
        let is_in = |all: &str| all.split_whitespace().any(|it| it == key);
        match is_in(COPIED_KEYS) {
            true => lines += &format!("  {key}: {}\n", flow(value)),
            false => dropped.extend((!is_in(REPLACED_KEYS)).then_some(key.to_owned())),
        }
    }
    let ports = cx.inputs.service.iter().flat_map(Service::ports);
    let ports = ports.filter(|it| *it != cx.app.ports.program);
    dropped.extend(ports.map(|it| format!("the port {it}")));
    if !dropped.is_empty() {
        let dropped = dropped.join(", ");
        reasons.warn(format!(
            "{PATH} lacks this of your service: {dropped}. Add what the nodes need."
        ));
    }
    lines
}

/// Returns a node's `volumes`, and adds to the file's. The first node has the former volumes.
/// They are external, so a wrong name is an error and no empty volume.
fn mounts(cx: &Context<'_>, node: &str, declared: &mut Vec<String>) -> String {
    let (app, mut all) = (cx.app, Vec::new());
    let is_holder = app.places.holder.as_deref() == Some(node);
    let mut add = |source: &str, target: &str, is_own: bool| {
        let keys = if is_own { "{}" } else { "{external: true}" };
        let line = format!("  {}: {keys}\n", yaml(source));
        declared.extend(Some(line).filter(|it| !is_of_host(source) && !declared.contains(it)));
        all.push(yaml(&format!("{source}:{}", target.replace('$', "$$"))));
    };
    if app.places.adopted.is_empty() {
        add(node, app.volume_dir(), true);
    }
    for (adopted, no) in app.places.adopted.iter().zip(1..) {
        match no {
            _ if is_holder => add(&adopted.source, &adopted.dir, false),
            1 => add(node, &adopted.dir, true),
            _ => add(&format!("{node}-{no}"), &adopted.dir, true),
        }
    }
    for mount in &app.places.mounts {
        let options = if mount.is_read_only { ":ro" } else { "" };
        add(&mount.source, &format!("{}{options}", mount.target), false);
    }
    all.join(", ")
}

fn image(cx: &Context<'_>) -> String {
    format!("localhost/{}-litefs", cx.app.name)
}

fn commands(cx: &Context<'_>) -> Commands {
    let (compose, nodes) = (format!("docker compose -f {PATH}"), &cx.app.regions);
    let first = quote::shell(nodes.first().map_or("", String::as_str));
    let last = quote::shell(nodes.last().map_or("", String::as_str));
    let more = quote::shell(&format!("{},NEW", nodes.join(",")));
    let (nodes, image) = (quote::shell_line(nodes), quote::shell(&image(cx)));
    let health = cx.health_command(ROLLOUT_PATIENCE);
    // A failed rollout never reaches the last node, so that has the release to go back to.
    let keep = format!(
        "(docker tag \"$(docker inspect -f '{{{{.Image}}}}' \"$({compose} ps -aq {last})\")\" \
         {image}:previous || true) 2>/dev/null"
    );
    // A plain `up` replaces all containers at once. The nodes of a new cluster start together.
    let roll = format!(
        "{compose} up -d --no-recreate && (for node in {nodes}; do {compose} up -d $node && \
         {compose} exec -T $node {health} || exit; done)"
    );
    let service = cx.inputs.service.as_ref();
    let stop = service
        .filter(|_| !cx.app.places.adopted.is_empty())
        .map(|web| {
            let names = Vec::from_iter(
                [web]
                    .into_iter()
                    .chain(&web.siblings)
                    .map(|it| it.name.clone()),
            );
            format!("docker compose stop {} && ", quote::shell_line(&names))
        });
    let stop = stop.unwrap_or_default();
    Commands {
        deploy: format!(
            "{keep} && {compose} build && docker tag {image} {image}:{NEW_TAG} && {stop}{roll}"
        ),
        rollback: format!(
            "docker tag {image}:previous {image} && {roll}    # further back: a tag from docker \
             images {image}"
        ),
        doctor: format!("{compose} exec {first} litefs doctor"),
        admin: format!("{compose} exec {first} {}", cx.admin_command()),
        add_region: format!(
            "litefs init --yes --regions {more} && {compose} up --wait --no-recreate"
        ),
    }
}

/// Returns the entries of `environment`. Those of the project's service keep their `${NAME}`.
fn environment(cx: &Context<'_>) -> String {
    let own = cx.inputs.service.as_ref();
    let mut all = own.map(|it| it.environment()).unwrap_or_default();
    for (name, value) in &cx.app.env {
        all.insert(name.as_str().into(), value.replace('$', "$$").into());
    }
    let line = |(name, value)| Some(format!("\n  {}: {}", yaml(&scalar(name)?), flow(value)));
    let lines: String = all.iter().filter_map(line).collect();
    if lines.is_empty() {
        " {}".to_owned()
    } else {
        lines
    }
}

/// Writes a value on one line.
fn flow(value: &Value) -> String {
    serde_json::to_string(value).unwrap_or_else(|_| "null".to_owned())
}
