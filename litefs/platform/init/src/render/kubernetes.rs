//! Writes the same objects twice, from one template: as plain manifests, and as a Helm chart.
//!
//! The objects have fixed names, because the litefs.yml in the image names the pods. Text from the
//! project reaches the chart only through values.yaml, which Helm does not treat as a template.

use super::{Context, Deployment, ROLLOUT_PATIENCE, SECRET};
use crate::changes::Output;
use crate::inspect::deploy::MANIFESTS;
use crate::plan::{Commands, Fact, Reasons};
use crate::quote::{self, yaml, yaml_unexpanded};
use crate::read::fly::HEALTH_PATH;

const CHART: &str = "deploy/litefs-chart";
const OBJECTS: &str = include_str!("../../templates/kubernetes.yml");
const ABOUT_CHART: &str = include_str!("../../templates/Chart.yaml");
const VALUES: &str = include_str!("../../templates/values.yaml");

/// The template's names that a chart takes from its values.
const FROM_VALUES: [(&str, &str); 6] = [
    ("image", "{{ .Values.image | quote }}"),
    ("pull", "{{ .Values.imagePullPolicy | quote }}"),
    ("replicas", "{{ .Values.replicas }}"),
    ("storage", "{{ .Values.storage | quote }}"),
    ("data", "{{ .Values.dataDir | quote }}"),
    (
        "env",
        "{{- range .Values.env }}\n            - {{ toJson . }}\n{{- end }}\n",
    ),
];

pub(super) fn deployment(cx: &Context<'_>, reasons: &mut Reasons) -> Deployment {
    let (app, name) = (cx.app, cx.app.name.as_str());
    let flag = cx.inputs.flag("app-image");
    let is_pushed = flag.is_some();
    let reason = "only for a cluster that shares this machine's images; see --app-image";
    let local = Fact::new(format!("localhost/{name}:dev"), reason);
    let image = reasons.settle("app-image", flag.unwrap_or(local));
    reasons.warn(format!(
        "The pods are privileged, so their namespace must allow the Pod Security level \
         `privileged`. Put the program's own variables into a Secret named {name}-env."
    ));
    let entry = |(name, value): &(String, String)| {
        format!(
            "{{name: {}, value: {}}}",
            yaml(name),
            yaml_unexpanded(value)
        )
    };
    let env: Vec<String> = app.env.iter().map(entry).collect();
    let env_lines: String = env
        .iter()
        .flat_map(|it| ["            - ", it, "\n"])
        .collect();
    let probe = match app.ports.proxy {
        Some(_) => format!("httpGet: {{path: {HEALTH_PATH}, port: http}}"),
        None => "exec: {command: [litefs, run, --wait, 500ms, --, litefs, version]}".to_owned(),
    };
    let port = app.ports.public().to_string();
    let fixed = [("name", name), ("port", &port), ("probe", &probe)];
    let values = [
        ("image", &*yaml(&image)),
        ("pull", if is_pushed { "Always" } else { "Never" }),
        ("replicas", "3"),
        ("storage", "3Gi"),
        ("data", &yaml(&app.data_dir)),
        ("env", &env_lines),
        ("env_list", &env.join(", ")),
    ];
    let fill = |text, values: &[(&str, &str)]| quote::fill(text, &[&fixed, values].concat());
    let reason = "the same as a Helm chart";
    let of_chart = |path, text: String| Output::new(&format!("{CHART}/{path}"), text, reason);
    let objects = "a StatefulSet, its Services and its disruption budget";
    let files = vec![
        Output::new(MANIFESTS, fill(OBJECTS, &values), objects),
        of_chart("Chart.yaml", fill(ABOUT_CHART, &[])),
        of_chart("values.yaml", fill(VALUES, &values)),
        of_chart("templates/litefs.yaml", fill(OBJECTS, &FROM_VALUES)),
    ];
    (files, commands(cx, &image, is_pushed))
}

fn commands(cx: &Context<'_>, image: &str, is_pushed: bool) -> Commands {
    let (name, image) = (&cx.app.name, quote::shell(image));
    let dockerfile = quote::shell(cx.dockerfile_path());
    let mut steps = vec![format!("docker build -f {dockerfile} -t {image} .")];
    steps.extend(is_pushed.then(|| format!("docker push {image}")));
    steps.push(format!(
        "kubectl create secret generic {name}-litefs --from-file=secret={SECRET} \
         --dry-run=client -o yaml | kubectl apply -f -"
    ));
    // With `Parallel`, a rollout replaces the last pod even if another is down (`updateStatefulSet`
    // in pkg/controller/statefulset). No disruption budget applies to it. So all pods must be
    // ready, unless the last one is not: a failed release stops there, and its fix begins there.
    steps.push(format!(
        "(! kubectl wait --for=condition=Ready --timeout=0 pod/{name}-$(($(kubectl get \
         statefulset/{name} --ignore-not-found -o 'jsonpath={{.spec.replicas}}') - 1)) \
         >/dev/null 2>&1 || kubectl rollout status statefulset/{name} --timeout=2m)"
    ));
    steps.push(format!("kubectl apply -f {MANIFESTS}"));
    // A new image under the old name changes nothing that `apply` sees.
    steps.push(format!("kubectl rollout restart statefulset/{name}"));
    steps.push(format!(
        "kubectl rollout status statefulset/{name} --timeout={ROLLOUT_PATIENCE}"
    ));
    Commands {
        deploy: steps.join(" && "),
        doctor: format!("kubectl exec {name}-0 -- litefs doctor"),
        add_region: format!(
            "kubectl apply -f {MANIFESTS}    # after you have raised `replicas` there by one"
        ),
    }
}
