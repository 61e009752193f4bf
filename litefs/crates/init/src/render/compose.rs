//! Writes a Compose file with one service for each node, beside the project's own file.

use yaml_serde::Value;

use super::{Context, Deployment, SECRET};
use crate::changes::Output;
use crate::plan::{Commands, Reasons};
use crate::quote::{self, yaml, yaml_unexpanded};
use crate::read::compose::scalar;

const PATH: &str = "compose.litefs.yml";
const FIRST_HOST_PORT: usize = 8080;

pub(super) fn deployment(cx: &Context<'_>, reasons: &mut Reasons) -> Deployment {
    let app = cx.app;
    let host = cx.inputs.service.as_ref().and_then(|it| it.host_address());
    let host = host.map(|address| address + ":").unwrap_or_default();
    let (mut services, mut volumes) = (String::new(), String::new());
    for (node, host_port) in app.regions.iter().zip(FIRST_HOST_PORT..) {
        let values = [
            ("node", &*yaml(node)),
            (
                "ports",
                &format!("{host}{host_port}:{}", app.ports.public()),
            ),
            (
                "volume",
                &yaml_unexpanded(&format!("{node}:{}", app.data_dir)),
            ),
        ];
        services += &quote::fill(include_str!("../../templates/compose-node.yml"), &values);
        volumes += &format!("  {}: {{}}\n", yaml(node));
    }
    let values = [
        ("name", &*yaml(&format!("{}-litefs", app.name))),
        ("dockerfile", &yaml_unexpanded(cx.dockerfile_path())),
        ("environment", &environment(cx)),
        ("inherited", &inherited(cx)),
        ("services", &services),
        ("volumes", &volumes),
        ("secret", SECRET),
    ];
    let text = quote::fill(include_str!("../../templates/compose.yml"), &values);
    if let Some(service) = &cx.inputs.service {
        let (path, name) = (&service.path, &service.name);
        reasons.warn(format!(
            "The image now starts litefs, so run {PATH} in place of `{name}` in {path}. It has \
             that service's variables and build arguments, but not its volumes or its command."
        ));
        if !service.others.is_empty() {
            let others = service.others.join(", ");
            reasons.warn(format!(
                "Copy the services that the program needs to {PATH}: {others}."
            ));
        }
    }
    let last_port = FIRST_HOST_PORT + app.regions.len().saturating_sub(1);
    let reason = format!("a service for each node, on ports {FIRST_HOST_PORT} to {last_port}");
    let compose = format!("docker compose -f {PATH}");
    let first = quote::shell(app.regions.first().map_or("", String::as_str));
    let commands = Commands {
        deploy: format!("{compose} up --build --wait"),
        doctor: format!("{compose} exec {first} litefs doctor"),
        add_region: format!("{} && {compose} up --wait", cx.init_with_region()),
    };
    (vec![Output::text(PATH, text, &reason)], commands)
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

/// Returns the lines for the build arguments and the files of variables.
fn inherited(cx: &Context<'_>) -> String {
    let keys = cx
        .inputs
        .service
        .as_ref()
        .map_or(&Value::Null, |it| &it.keys);
    let args = match &keys["build"]["args"] {
        Value::Null => String::new(),
        args => format!("    args: {}\n", flow(args)),
    };
    match &keys["env_file"] {
        Value::Null => args + "  env_file: [{path: .env.production, required: false}]\n",
        files => args + &format!("  env_file: {}\n", flow(files)),
    }
}

/// Writes a value on one line.
fn flow(value: &Value) -> String {
    serde_json::to_string(value).unwrap_or_else(|_| "null".to_owned())
}
