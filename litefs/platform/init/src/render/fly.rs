//! Writes fly.toml, or edits the project's own in place.

use toml_edit::{ArrayOfTables, DocumentMut, Item, Table, TableLike, Value};

use super::config::MOVE_FROM_LITEFS;
use super::{Context, Deployment, ROLLOUT_PATIENCE, SECRET, image};
use crate::changes::{Output, Share};
use crate::inspect::Sleep;
use crate::inspect::deploy::STOP_SECONDS;
use crate::inspect::migrates;
use crate::of_shell_line;
use crate::plan::{Commands, Reasons};
use crate::read::fly::{FlyToml, HEALTH_PATH, list, port_of, tables};
use crate::{Error, quote};

/// Without retries, flyctl sorts the Machines by their id, so each try begins at the one that has
/// failed (`updateUsingRollingStrategy` in internal/command/deploy/machines_deploymachinesapp.go).
/// With them it walks a Go map (`updateMachinesWRecovery` in plan.go there).
pub(super) const IN_ORDER: &str = "--deploy-retries=0";

const CHECK: [(&str, &str); 4] = [
    ("path", HEALTH_PATH),
    ("interval", "10s"),
    ("timeout", "5s"),
    ("grace_period", "30s"),
];

pub(super) fn deployment(cx: &Context<'_>, reasons: &mut Reasons) -> Result<Deployment, Error> {
    let app = cx.app;
    let old = match &cx.inputs.fly {
        Some(own) => own.clone(),
        None => FlyToml::parse(include_str!("../../templates/fly.toml"))?,
    };
    let mut new = old.0.clone();
    let problem = "a section has an unusual form";
    edit(cx, &old, &mut new).ok_or_else(|| Error::syntax("fly.toml", problem))?;
    warn(cx, &old, reasons);
    let (region, dockerfile) = (app.regions.first(), cx.dockerfile_path());
    let settings = (&app.name, region, dockerfile, app.ports.public(), &app.env);
    let sleep = (app.placement.sleep).map_or("", |_| " asleep");
    let settings = format!("{settings:?}{sleep}");
    let reason = "volume, port, health check, time to stop; Fly itself stops no Machine";
    let output = Output::new("fly.toml", new.to_string(), reason);
    let moves_group = old.groups().iter().any(|group| is_worker(cx, &old, group));
    let names_stage = ["build-target", "build_target"].map(|key| old.item(&["build", key]));
    let moves_volume =
        !app.places.adopted.is_empty() && old.volume().is_none_or(|it| it != app.volume_dir());
    let is_needed = moves_volume
        || moves_group
        || names_stage.iter().any(Option::is_some)
        || old.web_services().any(|it| bypasses(cx, &it.1));
    let output = output.with_share(
        match is_needed || cx.inputs.fly.is_some() && old.volume().is_none() {
            true => Share::NeededSettings(settings),
            false => Share::Settings(settings),
        },
    );
    Ok((vec![output], commands(cx, &old, reasons)))
}

fn edit(cx: &Context<'_>, old: &FlyToml, new: &mut DocumentMut) -> Option<()> {
    let (app, top) = (cx.app, new.as_table_mut());
    set(top, "app", app.name.as_str());
    if let Some(region) = app.regions.first() {
        set(top, "primary_region", region.as_str());
    }
    set(top, "kill_signal", "SIGTERM");
    let timeout = old.kill_timeout().filter(|it| it.1 >= STOP_SECONDS);
    set(
        top,
        "kill_timeout",
        timeout.map_or(STOP_SECONDS.cast_signed().into(), |it| it.0.clone()),
    );
    if cx.dockerfile_path() != "Dockerfile" || old.item(&["build", "dockerfile"]).is_some() {
        set(table(top, "build")?, "dockerfile", cx.dockerfile_path());
    }
    if let Some(build) = top.get_mut("build").and_then(Item::as_table_like_mut) {
        // The last stage has litefs.
        for key in ["build-target", "build_target"] {
            build.remove(key);
        }
    }
    for (name, value) in &app.env {
        set(table(top, "env")?, name, value.as_str());
    }
    for group in old.groups().into_iter().filter(|it| is_worker(cx, old, it)) {
        let mut files = tables(top.get("files"));
        let lists = files
            .iter_mut()
            .filter_map(|it| it.get_mut("processes")?.as_array_mut());
        let has = |names: &toml_edit::Array, name| names.iter().any(|it| it.as_str() == Some(name));
        let moved = lists.filter(|it| has(it, group) && !has(it, old.web_group()));
        let moved = Vec::from_iter(moved);
        if !moved.is_empty() {
            moved.into_iter().for_each(|it| it.push(old.web_group()));
            top["files"] = list(files);
        }
        remove_group(top, group);
    }
    if old.volume().is_none() {
        let mut mount = Table::from_iter([("source", "litefs"), ("destination", &app.dirs.data)]);
        if !old.groups().is_empty() {
            set(&mut mount, "processes", Value::from_iter([old.web_group()]));
        }
        top["mounts"] = match tables(top.get("mounts")) {
            others if others.is_empty() => Item::Table(mount),
            others => list(others.into_iter().chain([mount])),
        };
    } else if !app.places.adopted.is_empty() {
        // flyctl keeps a volume whose path changes (its `launchInputForUpdate`).
        let mounts = top.get_mut("mounts")?;
        let mount = match mounts.is_table_like() {
            true => mounts,
            false => mounts.get_mut(old.volume_index()?)?,
        };
        set(mount.as_table_like_mut()?, "destination", app.volume_dir());
    }
    let deploy = table(top, "deploy")?;
    set(deploy, "strategy", "rolling");
    set(deploy, "max_unavailable", 1);
    if !old.checks_litefs() && !deploy.contains_key("wait_timeout") {
        // flyctl waits this long for a Machine's checks (`WaitTimeout` in internal/appconfig).
        set(deploy, "wait_timeout", ROLLOUT_PATIENCE);
    }
    let release = old
        .string(&["deploy", "release_command"])
        .unwrap_or_default();
    let is_moved =
        |words: &Vec<String>| migrates(&release) || *words == of_shell_line(&release, &[]);
    if (app.program.iter()).any(|it| it.migration.as_ref().is_some_and(is_moved)) {
        deploy.remove("release_command");
    }
    if !image::keeps_start(cx) {
        if !old.groups().is_empty() {
            set(
                table(top, "processes")?,
                old.web_group(),
                image::START.join(" "),
            );
        }
        if let Some(experimental) = top
            .get_mut("experimental")
            .and_then(Item::as_table_like_mut)
        {
            for key in ["cmd", "entrypoint", "exec"] {
                experimental.remove(key);
            }
        }
    }
    edit_services(cx, old, top)?;
    (app.placement.sleep).map_or(Some(()), |_| let_sleep(cx, old, top))
}

/// Leaves a Machine stopped that ends with 0. A service's check decides where requests go, and a
/// deploy waits for the others too ("App configuration" at fly.io).
fn let_sleep(cx: &Context<'_>, old: &FlyToml, top: &mut Table) -> Option<()> {
    let mut restarts = tables(top.get("restart"));
    let of_nodes = restarts.iter_mut().filter(|it| old.is_for_nodes(it));
    let always = of_nodes.filter(|it| it.get("policy").and_then(Item::as_str) == Some("always"));
    if always.map(|it| set(it, "policy", "on-failure")).count() > 0 {
        top["restart"] = list(restarts);
    }
    let (service, key) = match top.contains_key("http_service") {
        true => (top.get_mut("http_service")?, "checks"),
        false => (
            top.get_mut("services")?.get_mut(old.service_index())?,
            "http_checks",
        ),
    };
    let service = service.as_table_like_mut()?;
    set(service, "auto_start_machines", true);
    for index in 0..tables(service.get(key)).len() {
        let check = service.get_mut(key)?.get_mut(index)?.as_table_like_mut()?;
        if check.get("path").and_then(Item::as_str) == Some(HEALTH_PATH) {
            set(check, "path", format!("{HEALTH_PATH}?accept=forwarding"));
        }
    }
    let mut strict = Table::from_iter([("type", "http")].into_iter().chain(CHECK));
    set(&mut strict, "port", i64::from(cx.app.ports.public()));
    if !old.groups().is_empty() {
        set(
            &mut strict,
            "processes",
            Value::from_iter([old.web_group()]),
        );
    }
    let checks = table(top, "checks")?;
    if !checks.contains_key("litefs") {
        checks.insert("litefs", Item::Table(strict));
    }
    Some(())
}

/// Returns whether litefs starts a group's command now.
fn is_worker(cx: &Context<'_>, old: &FlyToml, group: &str) -> bool {
    let mut workers = cx.app.program.iter().flat_map(|it| &it.workers);
    workers.any(|worker| worker.name == group) && old.plain_groups().contains(&group)
}

/// Removes a group's name everywhere, and the sections that were only for it.
fn remove_group(table: &mut dyn TableLike, group: &str) -> bool {
    let mut is_needed = true;
    let mut unneeded = Vec::new();
    for (key, item) in table.iter_mut() {
        if key.get() == "processes" {
            if let Some(names) = item.as_array_mut().filter(|names| !names.is_empty()) {
                names.retain(|name| name.as_str() != Some(group));
                is_needed = !names.is_empty();
            } else if let Some(groups) = item.as_table_like_mut() {
                groups.remove(group);
            }
        } else if let Some(all) = item.as_array_of_tables_mut() {
            let mut kept =
                Vec::from_iter(all.iter_mut().map(|it| remove_group(it, group))).into_iter();
            all.retain(|_| kept.next() == Some(true));
        } else if (item.as_table_like_mut()).is_some_and(|inner| !remove_group(inner, group)) {
            unneeded.push(key.get().to_owned());
        }
    }
    unneeded.iter().for_each(|key| drop(table.remove(key)));
    is_needed
}

/// Returns whether a service leads to the program, although the proxy stands before that.
fn bypasses(cx: &Context<'_>, service: &Table) -> bool {
    cx.app.ports.proxy.is_some() && port_of(service) == Some(cx.app.ports.program)
}

/// Leads each service of the program to the proxy. Any service could stop a Machine, so none may.
fn edit_services(cx: &Context<'_>, old: &FlyToml, top: &mut Table) -> Option<()> {
    let main = tables(old.service()).pop();
    if main.is_none() {
        return lead_to_proxy(
            cx,
            table(top, "http_service")?,
            "checks",
            !old.checks_litefs(),
        );
    }
    let main_index = (!top.contains_key("http_service")).then(|| old.service_index());
    for (index, found) in old.web_services() {
        let (item, checks) = match index {
            Some(index) => (top.get_mut("services")?.get_mut(index)?, "http_checks"),
            None => (top.get_mut("http_service")?, "checks"),
        };
        let (service, port) = (item.as_table_like_mut()?, port_of(&found));
        let is_like_main = port.is_some() && port == main.as_ref().and_then(port_of);
        if index == main_index || is_like_main || bypasses(cx, &found) {
            let lacks_check = !DocumentMut::from(found.clone())
                .to_string()
                .contains(HEALTH_PATH);
            let needs_check = !old.checks_litefs() || lacks_check && bypasses(cx, &found);
            lead_to_proxy(cx, service, checks, needs_check)?;
        } else if service.contains_key("auto_stop_machines") {
            set(service, "auto_stop_machines", "off");
        }
    }
    Some(())
}

fn lead_to_proxy(
    cx: &Context<'_>,
    service: &mut dyn TableLike,
    checks: &str,
    needs_check: bool,
) -> Option<()> {
    set(service, "internal_port", i64::from(cx.app.ports.public()));
    set(service, "auto_stop_machines", "off");
    if cx.app.ports.proxy.is_none() || !needs_check {
        return Some(());
    }
    let none = Item::ArrayOfTables(ArrayOfTables::new());
    match service.entry(checks).or_insert(none) {
        Item::ArrayOfTables(checks) => checks.push(CHECK.into_iter().collect()),
        checks => checks.as_array_mut()?.push(Value::from_iter(CHECK)),
    }
    Some(())
}

fn table<'t>(top: &'t mut Table, key: &str) -> Option<&'t mut dyn TableLike> {
    let item = top.entry(key).or_insert_with(toml_edit::table);
    item.as_table_like_mut()
}

/// Sets a key, and keeps the comments around it. A value that is right keeps its quotes too.
fn set(table: &mut dyn TableLike, key: &str, value: impl Into<Value>) {
    let mut new: Value = value.into();
    let Some(old) = table.get_mut(key).and_then(Item::as_value_mut) else {
        table.insert(key, Item::Value(new));
        return;
    };
    if (old.as_str(), old.as_integer()) != (new.as_str(), new.as_integer()) {
        *new.decor_mut() = old.decor().clone();
        *old = new;
    }
}

fn warn(cx: &Context<'_>, old: &FlyToml, reasons: &mut Reasons) {
    let (app, is_first_run) = (cx.app, !cx.inputs.memory.digests.contains_key("fly.toml"));
    if cx.inputs.fly.is_some() && cx.inputs.config.is_none() && is_first_run {
        reasons.warn_of_first_deploy(
            "if the app already runs, keep only the Machine with your data until it has litefs. \
             A Machine without a volume has to be replaced: run `fly volumes create litefs` first.",
        );
    }
    if !app.places.adopted.is_empty() {
        reasons.warn_of_first_deploy(
            "litefs takes the volume's data over by itself. That needs free room for twice the \
             data. The originals stay on the volume, in before-litefs.",
        );
    }
    if let (Some((name, _)), Some(_)) = (app.databases.env.first(), &cx.inputs.fly) {
        reasons.warn(format!(
            "A Fly secret named {name} would win over fly.toml: unset it."
        ));
    }
    for group in old.groups().iter().filter(|it| **it != old.web_group()) {
        if is_worker(cx, old, group) {
            reasons.warn_of_first_deploy(&format!(
                "Fly removes the Machines of the process group `{group}`, because litefs starts \
                 its program on the primary. Give the nodes the memory for both."
            ));
            continue;
        }
        let why = match old.plain_groups().contains(group) {
            true => "stays as it is",
            false => "has a service or a volume of its own",
        };
        reasons.warn(format!(
            "The process group `{group}` {why}, and gets no litefs. It has no database, and a new \
             cluster waits for its Machines. It runs as root and without the image's ENTRYPOINT. \
             Remove the group, and name its program with --worker."
        ));
    }
    let is_on_volume = |volume| std::path::Path::new(&app.dirs.data).starts_with(volume);
    if !old.volume().is_none_or(is_on_volume) && app.places.adopted.is_empty() {
        reasons.warn(format!(
            "data.dir, {}, is not on the volume.",
            app.dirs.data
        ));
    }
}

/// Returns the steps until the first Machine serves. Autostop may have stopped it.
fn first_machine(cx: &Context<'_>, deploy: &str) -> String {
    let start = "fly machine start $(fly machine list -q)";
    let wait = format!(
        "fly ssh console -C '{}'",
        cx.health_command(ROLLOUT_PATIENCE)
    );
    if cx.app.places.adopted.is_empty() {
        return format!("{deploy} --ha=false && {start} && {wait}");
    }
    // An empty volume waits for one with data. An app that had no Machine has no other volume.
    // With --detach, flyctl does not wait for the Machine's start either.
    let begin = "fly ssh console -C 'litefs adopt --nothing'";
    format!(
        "old=$(fly machine list -q) && if [ -n \"$old\" ]; then {deploy} --ha=false && {start}; \
         else {deploy} --ha=false --detach && for try in $(seq 24); do {begin} && break; sleep 5; \
         done; fi && {wait}"
    )
}

fn commands(cx: &Context<'_>, old: &FlyToml, reasons: &Reasons) -> Commands {
    let (app, mut steps) = (cx.app, Vec::new());
    let (name, deploy) = (quote::shell(&app.name), format!("fly deploy {IN_ORDER}"));
    steps.push(format!(
        "(fly status >/dev/null 2>&1 || fly apps create {name})"
    ));
    steps.push(format!("fly secrets set --stage LITEFS_SECRET=- <{SECRET}"));
    let count = |count: usize| match old.groups().is_empty() {
        true => format!("fly scale count {count}"),
        false => format!("fly scale count {}={count}", quote::shell(old.web_group())),
    };
    // flyctl updates a stopped Machine without starting it (`shouldSkipLaunch` in
    // internal/command/deploy). The build comes first, because it may outlast `sleep.after`. So
    // does the upload, which `--build-only` alone leaves out (deploy_build.go).
    let (wake, later) = match app.placement.sleep {
        Some(Sleep::All) => {
            let wake = format!("curl -sS -o /dev/null https://{name}.fly.dev/ && ");
            (
                wake.clone(),
                format!("fly deploy --build-only --push && {wake}{deploy}"),
            )
        }
        _ => (String::new(), deploy.clone()),
    };
    let regions = quote::shell(&app.regions.join(","));
    let scale = match app.regions.len() {
        0 => count(3),
        1 | 2 => format!("{} --region {regions}", count(3)),
        all => format!("{} --region {regions} --max-per-region 1", count(all)),
    };
    // After the first run, only the remembered step tells that litefs.yml had no election.
    let moves = (reasons.first_deploy.iter()).any(|step| step.ends_with(MOVE_FROM_LITEFS));
    steps.push(match &cx.inputs.config {
        Some(_) if moves => format!(
            "fly deploy --only-machines FORMER_PRIMARY && fly machine start FORMER_PRIMARY && \
             {deploy}    # later: {later}"
        ),
        Some(_) => later,
        None => format!(
            "{} && {scale} --yes    # later: {later}",
            first_machine(cx, &deploy)
        ),
    });
    Commands {
        deploy: steps.join(" && "),
        rollback: format!("{wake}{deploy} --image IMAGE    # from fly releases --image"),
        doctor: format!("{wake}fly ssh console -C 'litefs doctor'"),
        admin: format!("{wake}fly ssh console --pty -C '{}'", cx.admin_command()),
        add_region: format!("{wake}{} --region NEW", count(1)),
    }
}
