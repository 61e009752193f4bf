//! Writes the same objects twice, from one template: as plain manifests, and as a Helm chart.
//!
//! The objects have fixed names, because the litefs.yml in the image names the pods. Text from the
//! project reaches the chart only through values.yaml, which Helm does not treat as a template.

use super::{Context, Deployment, NEW_TAG, ROLLOUT_PATIENCE, SECRET};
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
    // The deploy command would apply such a file without the new image, and report success.
    let names_image = |line: &str| {
        let mut words = line.split([' ', '"', '\'']).filter(|word| !word.is_empty());
        words.any(|word| word == "image:") && words.next() == Some(&image)
    };
    if (cx.inputs.edited(MANIFESTS)).is_some_and(|text| !text.lines().any(names_image)) {
        reasons.warn(format!(
            "{MANIFESTS} must have `image: {image}`, or the deploy command changes no pod."
        ));
    }
    reasons.warn(format!(
        "With Helm, replace the step with `sed` by `helm upgrade --install {name} {CHART} --set \
         image=\"$image\"`. Each release needs an image name of its own."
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
        ("data", &yaml(app.volume_dir())),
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

/// Each deploy pushes its image under a new tag. A pod that restarts, and `kubectl rollout undo`,
/// then get the release that their revision names.
fn commands(cx: &Context<'_>, image: &str, is_pushed: bool) -> Commands {
    let (name, dockerfile) = (&cx.app.name, quote::shell(cx.dockerfile_path()));
    let repository = image.split('@').next().unwrap_or(image);
    let has_tag = (repository.rsplit('/').next()).is_some_and(|last| last.contains(':'));
    let joint = if has_tag { '-' } else { ':' };
    let mut steps = vec![
        format!("image={}{joint}{NEW_TAG}", quote::shell(repository)),
        format!("docker build -f {dockerfile} -t \"$image\" ."),
    ];
    steps.extend(is_pushed.then(|| "docker push \"$image\"".to_owned()));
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
    // `rollout undo` takes the revision before, even if that has never served (`Rollback` in
    // kubectl's polymorphichelpers/rollback.go). So a fix removes the revision that it replaces.
    steps.push(format!(
        "failed=$(kubectl get statefulset/{name} --ignore-not-found -o 'go-template={{{{with .status}}}}\
         {{{{if ne .currentRevision .updateRevision}}}}{{{{.updateRevision}}}}{{{{end}}}}{{{{end}}}}')"
    ));
    // A formatter may have changed the quotes. Other containers keep their images.
    let pattern = format!(r"(image|change-cause): .?{image}[^-:/._[:alnum:] ]?([[:space:]]|$)");
    let script = quote::shell(&format!(r"s#{pattern}#\1: "));
    steps.push(format!(
        "sed -E {script}\"$image\"'\\2#' {MANIFESTS} | kubectl apply -f -"
    ));
    steps.push(
        r#"([ -z "$failed" ] || kubectl delete --ignore-not-found controllerrevision "$failed")"#
            .to_owned(),
    );
    let wait = format!("kubectl rollout status statefulset/{name} --timeout={ROLLOUT_PATIENCE}");
    Commands {
        deploy: format!("{} && {wait}", steps.join(" && ")),
        rollback: format!(
            "kubectl rollout undo statefulset/{name} && {wait}    # further back: --to-revision=N, \
             from kubectl rollout history statefulset/{name}"
        ),
        doctor: format!("kubectl exec {name}-0 -- litefs doctor"),
        admin: format!("kubectl exec -it {name}-0 -- {}", cx.admin_command()),
        add_region: format!(
            "kubectl scale statefulset/{name} --replicas=N    # and write N into {MANIFESTS}"
        ),
    }
}
