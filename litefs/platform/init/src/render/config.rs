//! Writes litefs.yml, or adds to the project's own one what this version needs.

use super::{Context, INSTALLED_SCRIPT};
use crate::Error;
use crate::args::Target;
use crate::changes::{Output, Share};
use crate::inspect::{Sleep, backup, own_value};
use crate::plan::Reasons;
use crate::quote::{self, yaml_unexpanded as text};
use crate::read::config::{HEADER, OwnConfig};

/// Variables that the platforms set, with values for the check of the file.
const PLATFORM_ENV: [(&str, &str); 7] = [
    ("HOSTNAME", "node1"),
    ("LITEFS_NODE", "node1"),
    ("LITEFS_NAMESPACE", "default"),
    ("FLY_MACHINE_ID", "m1"),
    ("FLY_APP_NAME", "app"),
    ("FLY_REGION", "fra"),
    ("PRIMARY_REGION", "fra"),
];

/// The first deploy of a cluster that has had no election.
pub(super) const MOVE_FROM_LITEFS: &str = "nodes of LiteFS 0.5 cannot talk to new ones, so a rolling \
    deploy fails. Stop all nodes, the primary last. Update and start the former primary first, and \
    then the others. Three nodes should be candidates. See \"Migrating from LiteFS 0.5\" in the \
    manual.";

pub(super) fn file(cx: &Context<'_>, reasons: &mut Reasons) -> Result<Output, Error> {
    let output = match &cx.inputs.config {
        Some(own) => adapted(cx, own, reasons),
        None => Output::new("litefs.yml", new(cx), "the same on all nodes"),
    };
    let variables = cx.inputs.variables();
    let of_program = variables.iter().map(|it| (&*it.name, &*it.value));
    let url = cx.inputs.flag("backup").map(|flag| flag.value);
    let of_backup = url.iter().flat_map(|url| backup::stand_ins(url));
    let env: Vec<_> = of_backup.chain(of_program).chain(PLATFORM_ENV).collect();
    let remedy = "correct the file or the flag that this names, and run the command again";
    let content = String::from_utf8_lossy(&output.content);
    let checked = cx.inputs.project.product.check_config(&content, &env);
    checked.map_err(|problem| Error::file(&output.path, problem, remedy))?;
    Ok(output)
}

fn new(cx: &Context<'_>) -> String {
    let app = cx.app;
    let durability = app.safety.durability.as_deref().unwrap_or_default();
    let names: Vec<String> = app.databases.names.iter().map(|it| text(it)).collect();
    let mut more = String::new();
    if app.placement.is_primary_only {
        more += "  cache: true # each node keeps the assets that are marked public and immutable\n";
    }
    if let Some(path) = app.placement.always_forward {
        more += &format!(
            "  always-forward: [{}] # WebSockets that write\n",
            text(path)
        );
    }
    if let Some(kind) = &app.placement.write_forwarding {
        let place = if kind == "off" {
            "the primary"
        } else {
            "any node"
        };
        more += &format!("write-forwarding: {kind} # the program may write on {place}\n");
    }
    more += &places(cx);
    more += &files(cx);
    more += app.safety.backup.as_deref().unwrap_or_default();
    more += &deploy(cx);
    more.extend(app.placement.sleep.map(Sleep::section));
    // In a container, an entry point may change the user where init cannot see it.
    let has_user = app.program.as_ref().is_some_and(|it| it.user.is_some());
    let allows_other = has_user || cx.inputs.target.has_image();
    quote::fill(
        include_str!("../../templates/litefs.yml"),
        &[
            ("header", HEADER),
            ("data", &text(&app.dirs.data)),
            ("mount", &text(&app.dirs.mount)),
            ("allow_other", &allows_other.to_string()),
            ("security", security(cx.inputs.target)),
            ("lease", &lease(cx)),
            ("durability", durability),
            ("proxy_port", &app.ports.public().to_string()),
            ("port", &app.ports.program.to_string()),
            ("databases", &names.join(", ")),
            ("more", &more),
            ("exec", &exec(cx)),
        ],
    )
}

fn deploy(cx: &Context<'_>) -> String {
    let Some(deploy) = &cx.app.deploy else {
        return String::new();
    };
    let sources = match (deploy.has_sources, cx.inputs.target.has_image()) {
        (false, _) => "",
        (true, false) => "  sources: [\".\"] # a change of this code is a new release\n",
        (true, true) => "  sources: [\".\"] # names the release if the image has no stamp\n",
    };
    // After a short burst, a shared CPU gets a sixteenth of a core ("CPU Performance" at fly.io).
    let start = match cx.inputs.target {
        Target::Fly => "  start-timeout: 10m # a new Machine with a shared CPU boots slowly\n",
        _ => "",
    };
    format!(
        "deploy: # a release migrates once, and is undone if it fails before it has served\n  \
         check: {} # must respond below 500\n  \
         stop-timeout: {}s # the platform's time from SIGTERM to SIGKILL\n{start}{sources}",
        text(&deploy.check),
        deploy.stop_seconds
    )
}

fn places(cx: &Context<'_>) -> String {
    let places = &cx.app.places;
    let dirs = cx.app.file_dirs.iter().filter_map(|it| it.place.as_ref());
    let paths = Vec::from_iter(places.paths.iter().chain(dirs).map(|it| text(it))).join(", ");
    let volumes =
        (places.adopted.iter()).map(|it| format!("{}: {}", text(&it.place), text(&it.dir)));
    let volumes = Vec::from_iter(volumes).join(", ");
    let mut out = String::new();
    if !paths.is_empty() {
        out += &format!("places: [{paths}] # all nodes and the backup get these directories\n");
    }
    if !volumes.is_empty() {
        out += &format!("adopt: {{{volumes}}} # where their volumes are mounted now\n");
    }
    out
}

fn files(cx: &Context<'_>) -> String {
    let list =
        |patterns: Vec<String>| Vec::from_iter(patterns.iter().map(|it| text(it))).join(", ");
    let (except, mut out) = (list(cx.app.places.local.clone()), String::new());
    if !except.is_empty() {
        out += &format!("files:\n  except: [{except}] # each node has its own of these\n");
    }
    let local = cx.inputs.memory.seen.local.iter();
    let local = list(local.map(|path| format!("state:{path}")).collect());
    if !local.is_empty() {
        out += &format!("doctor: {{ignore: [{local}]}} # each node has its own\n");
    }
    out
}

fn adapted(cx: &Context<'_>, own: &OwnConfig, reasons: &mut Reasons) -> Output {
    let mut new = own.clone();
    if own.needs_election() {
        let is_consul = own.get("lease", "type").as_deref() == Some("consul");
        // With a fixed primary, `candidate` names that node. With Consul it names Fly's regions.
        let is_kept =
            |key: &&str| is_consul && (*key == "promote" || cx.inputs.target == Target::Fly);
        let line = |key| Some(format!("  {key}: {}\n", own.get("lease", key)?));
        let kept = ["candidate", "promote"].into_iter().filter(is_kept);
        new = new.with_section(
            "lease",
            &(lease(cx) + &kept.filter_map(line).collect::<String>()),
        );
        reasons.say("lease", "raft", "the nodes elect the primary by themselves");
        reasons.warn_of_first_deploy(MOVE_FROM_LITEFS);
        if own.has_key("lease", "databases") {
            reasons.warn_of_first_deploy(
                "lease.databases is removed, because a candidate needs all databases. Add it \
                 again on nodes that have `candidate: false`.",
            );
        }
    } else {
        reasons.say(
            "lease",
            "as it is",
            &format!("the peers in {} must name these nodes", own.path),
        );
    }
    if let Some(durability) = &cx.app.safety.durability {
        new = new.with_section("durability", &format!("durability: {durability}\n"));
    }
    // Only LiteFS's backup has a type.
    let is_gone = |it: &&str| own.has(it) && (*it != "backup" || own.has_key(it, "type"));
    for section in ["tracing", "backup"].into_iter().filter(is_gone) {
        new = new.with_section(section, "");
        reasons.warn(format!(
            "The section `{section}` is removed: litefs has no such feature."
        ));
    }
    if let Some(backup) = &cx.app.safety.backup {
        new = new.with_section("backup", backup);
    }
    if let Some(sleep) = cx.app.placement.sleep.filter(|_| !own.has("sleep")) {
        new = new.with_section("sleep", &sleep.section());
    }
    if !own.has("security") {
        new = new.with_section("security", security(cx.inputs.target));
        if !own.needs_election() {
            reasons.warn_of_first_deploy(
                "nodes that run without a secret cannot talk to the new ones. Stop them all \
                 first, or see \"Upgrade notes\" in the CHANGELOG.md of litefs.",
            );
        }
    } else if !own.text.contains(security(cx.inputs.target)) {
        let wanted = security(cx.inputs.target).trim_end();
        reasons.warn(format!(
            "The deployment passes the secret on as in `{wanted}`. Check yours."
        ));
    }
    let reason = "its other sections stay as they are";
    Output::new(&own.path, new.text, reason).with_share(Share::Additions)
}

fn security(target: Target) -> &'static str {
    match target {
        Target::Fly => "security: {secret-env: LITEFS_SECRET}\n",
        Target::Compose => "security: {secret-file: /run/secrets/litefs}\n",
        Target::Kubernetes => "security: {secret-file: /run/litefs/secret}\n",
        Target::Systemd => "security: {secret-file: /etc/litefs.secret}\n",
    }
}

/// Containers name their node in `LITEFS_NODE`, because images often set `HOSTNAME`.
fn lease(cx: &Context<'_>) -> String {
    let name = &cx.app.name;
    // A pod's search list completes the name in any cluster. Nodes that run keep their addresses.
    let old = cx.inputs.project.text(cx.config_path()).unwrap_or_default();
    let end = Some(".cluster.local").filter(|end| old.contains(end));
    let end = end.unwrap_or_default();
    let domain = format!(".{name}-nodes.${{LITEFS_NAMESPACE}}.svc{end}");
    let first: Vec<String> = cx.app.regions.iter().take(3).cloned().collect();
    let (node, suffix, peers) = match cx.inputs.target {
        Target::Fly => {
            let peers = vec!["${FLY_APP_NAME}.internal".to_owned()];
            ("${FLY_MACHINE_ID}", ".vm.${FLY_APP_NAME}.internal", peers)
        }
        Target::Kubernetes => {
            let peers = (0..3).map(|index| format!("{name}-{index}{domain}"));
            ("${LITEFS_NODE}", domain.as_str(), peers.collect())
        }
        Target::Compose => ("${LITEFS_NODE}", "", first),
        Target::Systemd => ("${HOSTNAME}", "", first),
    };
    let addr = own_value(cx.inputs, "http", "addr").unwrap_or_default();
    // The port may be a variable that only the platform sets.
    let port = addr.rsplit_once(':').map_or("20202", |it| it.1);
    let url = |host: &str| quote::yaml(&format!("http://{host}:{port}"));
    let mut out = format!("lease:\n  type: raft\n  hostname: \"{node}\"\n");
    let (region, home) = match cx.inputs.target {
        Target::Fly => ("${FLY_REGION}", Some("${PRIMARY_REGION}")),
        _ => (node, cx.app.regions.first().map(String::as_str)),
    };
    out += &format!("  region: \"{region}\"\n");
    out.extend(home.map(|home| format!("  home: {}\n", quote::yaml(home))));
    out += "  layout: near # three near nodes vote, and the others stand by\n";
    out += &format!(
        "  advertise-url: {}\n  peers:\n",
        url(&format!("{node}{suffix}"))
    );
    out.extend(peers.iter().map(|peer| format!("    - {}\n", url(peer))));
    out
}

fn exec(cx: &Context<'_>) -> String {
    let Some(program) = &cx.app.program else {
        return String::new();
    };
    let entry = |prefix: &str, words: &[String], condition: &str| {
        let line = text(&format!("{prefix}{}", quote::shell_line(words)));
        format!("  - cmd: {line}\n{condition}")
    };
    let as_user = format!("sh {INSTALLED_SCRIPT} ");
    let start = if program.user.is_some() { &as_user } else { "" };
    let (if_migrating, if_starting) = match cx.app.placement.is_primary_only {
        true => ("    if-primary: true\n", "    if-primary: true\n"),
        false => ("    if-candidate: true\n", ""),
    };
    let migration = program.migration.as_ref();
    let migration = migration.map_or(String::new(), |it| {
        entry(start, it, if_migrating) + "    name: migrate\n    migrate: true\n"
    });
    let workers = String::from_iter(program.workers.iter().map(|worker| {
        let name = text(&worker.name);
        let keys = format!("    name: {name}\n    background: true\n    if-primary: true\n");
        entry(start, &worker.command, &keys)
    }));
    let mix = cx.inputs.project.text("mix.exs").unwrap_or_default();
    let user = program.user.iter().flat_map(|it| it.split(':')).next();
    let mut links = String::new();
    for dir in cx.app.file_dirs.iter().filter(|it| it.place.is_none()) {
        let path = match dir.path.split_at_checked(1) {
            // A relative path must not look like a flag.
            Some(("-", _)) => format!("./{}", dir.path),
            Some(("~", rest)) => format!("~{}{rest}", user.unwrap_or_default()),
            _ => dir.path.clone(),
        };
        let built = (!cx.inputs.target.has_image()).then_some("_build/*/rel/*/");
        let release = crate::in_release(&mix, &path).map(|it| built.unwrap_or("").to_owned() + &it);
        let link = format!("litefs link {}", if dir.is_file { "--file " } else { "" });
        let target = format!("{}/{}", cx.app.dirs.mount, dir.name);
        for path in [path].into_iter().chain(release).filter(|it| *it != target) {
            links += &entry(&link, &[path, target.clone()], if_starting);
        }
    }
    format!(
        "exec:\n{links}{migration}{workers}{}",
        entry(start, &program.command, if_starting)
    )
}
