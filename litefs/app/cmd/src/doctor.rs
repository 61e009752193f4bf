//! `litefs doctor`: shows the findings for a configuration or for a running cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::exit;
use litefs_api::status::Detail;
use litefs_base::paragraph;
use litefs_config::{self as config, ConfigError, NodeUrl, Resolved};
use litefs_doctor::machine::{self, Load};
use litefs_doctor::{self as doctor, Finding, Severity, host, settings};
use litefs_rpc::client::ClientError;

/// The packages install the manual in this directory, as `docs`.
const INSTALLED_DOCS: &str = "/usr/share/doc/litefs";

/// Say what will cause trouble in production, and what to change.
///
/// Without flags it asks the node on this machine about its whole cluster. If none runs, it checks
/// litefs.yml and this machine. The exit code is 0 without findings, and 1 with findings.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Check this file and this machine. No node has to run.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check the running cluster of the node at this URL.
    #[arg(long, value_name = "URL")]
    url: Option<NodeUrl>,
    /// Check the file only, because it is for another machine.
    #[arg(long)]
    skip_machine: bool,
    /// Print JSON: what was checked, and the findings.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Default, serde::Serialize)]
struct Report {
    checked: Vec<String>,
    findings: Vec<Finding>,
    /// The nodes with write forwarding, by the kind that is in use there.
    #[serde(rename = "writeForwarding", skip_serializing_if = "BTreeMap::is_empty")]
    write_forwarding: BTreeMap<String, Vec<String>>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    let mut report = Report::default();
    let wants_file = args.config.is_some() || args.skip_machine;
    if let Some(url) = &args.url {
        check_cluster(url, &mut report)?;
    }
    if wants_file {
        check_file(
            &config::load_for_command(args.config.as_deref())?,
            args,
            &mut report,
        );
    } else if args.url.is_none() {
        check_whatever_is_here(
            config::load_for_command(args.config.as_deref()),
            args,
            &mut report,
        )?;
    }
    match args.json {
        true => println!("{}", serde_json::to_string_pretty(&report)?),
        false => print!("{}", show(&report)),
    }
    Ok(if report.findings.is_empty() {
        0
    } else {
        exit::RUNTIME
    })
}

/// Asks the node at the port of this machine's litefs.yml. Checks the file if none listens there.
fn check_whatever_is_here(
    config: Result<Resolved, ConfigError>,
    args: &Args,
    report: &mut Report,
) -> anyhow::Result<()> {
    let config = match config {
        Err(missing @ (ConfigError::NotFound { .. } | ConfigError::Read { .. })) => Err(missing),
        config => Ok(config?),
    };
    let port = (config.as_ref()).map_or(super::DEFAULT_PORT, |config| config.http.addr.port());
    let Err(error) = check_cluster(&NodeUrl::new("localhost", port), report) else {
        return Ok(());
    };
    if !matches!(error.downcast_ref(), Some(ClientError::Connect { .. })) {
        return Err(error);
    }
    let config = config.context("no node runs here (name another with --url URL)")?;
    check_file(&config, args, report);
    Ok(())
}

fn check_cluster(url: &NodeUrl, report: &mut Report) -> anyhow::Result<()> {
    let client = crate::member::client(crate::local_cluster::running_node(url));
    let status = super::block_on(super::status::ask_for(&client, Detail::Checked))?;
    let findings = (status.findings).with_context(|| {
        format!("the node at {url} has sent no findings: ask another with --url")
    })?;
    let names = Vec::from_iter(status.nodes.iter().map(|row| row.node.hostname.as_str()));
    report
        .checked
        .push(format!("the running cluster ({})", names.join(", ")));
    for mut finding in findings {
        if *url != NodeUrl::new("localhost", super::DEFAULT_PORT) {
            finding.fix = with_url(&finding.fix, url);
        }
        report.findings.push(finding);
    }
    for row in status.nodes {
        if let Some(kind) = row.write_forwarding {
            let names = report.write_forwarding.entry(kind).or_default();
            names.push(row.node.hostname);
        }
    }
    Ok(())
}

/// Makes the commands of a fix ask the node that this command has asked.
pub(super) fn with_url(fix: &str, url: &NodeUrl) -> String {
    const OF_CLUSTER: [&str; 6] = [
        "cluster",
        "status",
        "backup",
        "incidents",
        "doctor",
        "verify",
    ];
    let flag = litefs_base::shell::flag("url", &url.to_string());
    let complete = |part: &str| {
        let name = part
            .strip_prefix("litefs ")
            .and_then(|it| it.split(' ').next());
        match name.filter(|_| !part.contains("--url") && !part.contains("--config")) {
            Some("run") => part.replacen("run", &format!("run {flag}"), 1),
            Some(name) if OF_CLUSTER.contains(&name) => format!("{part} {flag}"),
            _ => part.to_owned(),
        }
    };
    Vec::from_iter(fix.split('`').map(complete)).join("`")
}

fn check_file(config: &Resolved, args: &Args, report: &mut Report) {
    let name = args.config.as_ref().map(|path| path.display().to_string());
    report
        .checked
        .push(name.unwrap_or_else(|| "litefs.yml".to_owned()));
    let mut found = match args.skip_machine {
        true => settings::check(config, &Default::default()),
        false => settings::check(config, &host::surroundings()),
    };
    if !args.skip_machine {
        report.checked.push("this machine".to_owned());
        let mut measured = host::measure(config, None);
        measured.sync_time = host::sync_time(config);
        found.extend(machine::check(config, &measured, Load::default()));
        // Without the flag, this may be a project whose nodes run elsewhere.
        found.extend(
            args.config
                .iter()
                .flat_map(|_| host::unusable_files(config)),
        );
    }
    found.splice(..0, std::mem::take(&mut report.findings));
    report.findings = doctor::arrange(found, &config.log.ignored_checks);
}

fn show(report: &Report) -> String {
    let mut out = String::new();
    for finding in &report.findings {
        out += &show_finding(finding);
        out.push('\n');
    }
    for (kind, names) in &report.write_forwarding {
        let cost = match kind.as_str() {
            "sqlite" => "each lock passes through litefs",
            "sqlite-preload" => "a write waits in a library of litefs",
            _ => "the node runs another version of litefs",
        };
        let names = names.join(", ");
        out += &format!("Write forwarding on {names} is `{kind}`: {cost}.\n");
    }
    let count = doctor::count_in_words(&report.findings);
    out += &format!("Checked {}: {count}.\n", report.checked.join(" and "));
    if !report.findings.is_empty() {
        out += "To accept one, name it in litefs.yml: `doctor: {ignore: [NAME]}`.\n";
    }
    out
}

pub(super) fn show_finding(finding: &Finding) -> String {
    let severity = match finding.severity {
        Severity::Danger => "DANGER ",
        Severity::Warning => "warning",
    };
    let nodes = match finding.nodes.is_empty() {
        true => String::new(),
        false => format!(" on {}", finding.nodes.join(", ")),
    };
    let fix = match Path::new(INSTALLED_DOCS).join("docs").is_dir() {
        true => (finding.fix).replace("docs/operate/", &format!("{INSTALLED_DOCS}/docs/operate/")),
        false => finding.fix.clone(),
    };
    format!("{severity}  {}{nodes}\n", finding.id)
        + &paragraph("  found  ", &finding.problem)
        + &paragraph("  why    ", &finding.reason)
        + &paragraph("  fix    ", &fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_in_a_fix_names_a_node_that_is_not_the_usual_one() {
        let fix = "Run `litefs cluster durability gated`, not `litefs init`.";
        assert_eq!(
            with_url(fix, &NodeUrl::new("a", 1)),
            "Run `litefs cluster durability gated --url http://a:1`, not `litefs init`."
        );
    }
}
