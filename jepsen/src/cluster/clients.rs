//! Starts and ends the programs that use the mounts.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use super::{Cluster, END};
use crate::client::PROGRAMS;
use crate::history::Event;
use crate::os;
use crate::workload::Content;

/// Returns whether a program of a node may end with SIGBUS. Without passthrough, the kernel cannot
/// fill a page of a mapped wal-index once its daemon is dead.
fn may_fault(node: &super::node::Node, settings: &super::Settings) -> bool {
    !settings.options.has_passthrough && !node.restarts.is_empty()
}

fn is_fault(status: ExitStatus) -> bool {
    status.signal() == Some(libc::SIGBUS)
}

fn has_faulted(child: &mut Child) -> bool {
    child.try_wait().ok().flatten().is_some_and(is_fault)
}

impl Cluster {
    /// Starts those of a node's programs that do not run.
    pub(crate) fn start_clients(&mut self, index: usize) -> Result<()> {
        // litefs itself starts the programs of the site.
        if self.settings.workload.is_site() {
            return Ok(());
        }
        // A program behind the proxy is there once.
        let programs = if self.settings.workload.is_http() {
            1
        } else {
            PROGRAMS
        };
        (0..programs).try_for_each(|program| self.start_client(index, program))
    }

    /// Starts programs again that a dead mount has ended, as a platform would. An old connection
    /// may be used long after the daemon's restart.
    pub(super) fn see_to_clients(&mut self) {
        let mut ended = Vec::new();
        for node in &mut self.nodes {
            let may_start = may_fault(node, &self.settings) && node.is_running();
            let clients = node.clients.iter_mut().filter(|_| may_start);
            let faulted = clients.filter_map(|(no, (child, _))| has_faulted(child).then_some(*no));
            ended.extend(faulted.map(|no| (node.index, no)));
        }
        for (index, program) in ended {
            self.note(format!("a program of n{index} has ended with SIGBUS"));
            if let Err(error) = self.start_client(index, program) {
                self.troubles.push(format!("n{index}: {error:#}"));
            }
        }
    }

    fn start_client(&mut self, index: usize, program: u64) -> Result<()> {
        let node = &mut self.nodes[index];
        let may_fault = may_fault(node, &self.settings);
        if (node.clients.get_mut(&program)).is_some_and(|(it, _)| !(may_fault && has_faulted(it))) {
            return Ok(());
        }
        let (start_no, log) = node.next_client();
        let settings = &self.settings;
        let mut command = node.command(&std::env::current_exe()?);
        if settings.workload.is_http() {
            command.args(["program", "--dir"]).arg(node.mount());
            command.args(["--node", &index.to_string()]);
            command.arg("--template").arg(settings.template());
        } else {
            command
                .args(["client", "--node", &index.to_string()])
                .args(["--incarnation", &start_no.to_string()])
                .args(["--program", &program.to_string()])
                .arg("--dir")
                .arg(node.mount())
                .args(["--workload", &settings.workload.to_string()])
                .args(["--seed", &settings.seed.to_string()])
                .args(["--pace-ms", &settings.pace_ms.to_string()]);
        }
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&log)?);
        os::die_with_us(&mut command);
        let mut child = command.spawn().context("start a client")?;
        let said = child.stdout.take().context("a client's output")?;
        let events = self.events.clone();
        self.readers.push(std::thread::spawn(move || {
            // A last line that the killed client did not finish is no event: its operation stays open.
            for line in BufReader::new(said)
                .lines()
                .map_while(std::result::Result::ok)
            {
                if let Ok(event) = serde_json::from_str::<Event>(&line)
                    && let Ok(mut events) = events.lock()
                {
                    events.push(event);
                }
            }
        }));
        node.clients.insert(program, (child, log));
        Ok(())
    }

    /// Ends all clients, each once what it does is done.
    pub(crate) fn stop_clients(&mut self) {
        for node in &mut self.nodes {
            for (child, _) in node.clients.values_mut() {
                drop(child.stdin.take());
            }
        }
        // A former primary still stores the files that it has begun, at 1 MB a second on the
        // longest links.
        let has_files = (self.settings.workload).has(&crate::workload::shop::UPLOADS);
        let patience = Duration::from_secs(if has_files { 120 } else { 25 });
        let clients = self.nodes.iter_mut().flat_map(|node| {
            let (index, may_fault) = (node.index, may_fault(node, &self.settings));
            let clients = std::mem::take(&mut node.clients).into_values();
            clients.map(move |client| (index, may_fault, client))
        });
        for (index, may_fault, (mut child, log)) in clients {
            let status = os::wait_end(&mut child, patience);
            if status.is_none() {
                os::signal(&child, libc::SIGKILL);
                os::wait_end(&mut child, END);
            }
            if !status.is_some_and(|status| status.success() || may_fault && is_fault(status)) {
                let said = fs::read_to_string(log).unwrap_or_default();
                let last = said.lines().last().unwrap_or_default();
                let how = status.map_or("cannot be ended".into(), |s| format!("ended with {s}"));
                self.troubles
                    .push(format!("a client of n{index} {how}: {last}"));
            }
        }
        // Those of clients that hang would never end.
        let deadline = Instant::now() + END;
        while !self
            .readers
            .iter()
            .all(std::thread::JoinHandle::is_finished)
            && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Reads all of a database, in a process of its own.
    pub(crate) fn content(&self, path: &Path) -> Result<Content> {
        self.read_apart(&["content"], path)
    }

    /// Reads the databases of a directory whose names begin with `prefix`, by name.
    pub(crate) fn contents(
        &self,
        dir: &Path,
        prefix: &str,
    ) -> Result<BTreeMap<String, Result<Content, String>>> {
        self.read_apart(&["contents", prefix], dir)
    }

    /// Reads the rows and files of the workload `uploads`.
    pub(crate) fn pictures(&self, dir: &Path) -> Result<BTreeMap<String, crate::checker::Picture>> {
        self.read_apart(&["pictures"], dir)
    }

    /// Runs a command of the suite on a path, so that a mount which hangs cannot stop the run.
    fn read_apart<T: serde::de::DeserializeOwned>(&self, args: &[&str], path: &Path) -> Result<T> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(args)
            .arg(path)
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        command.stderr(Stdio::piped());
        os::die_with_us(&mut command);
        let mut child = command.spawn()?;
        let (mut out, mut err) = (
            child.stdout.take().context("no output")?,
            child.stderr.take().context("no output")?,
        );
        let text = std::thread::spawn(move || {
            let (mut text, mut error) = (String::new(), String::new());
            let _ = std::io::Read::read_to_string(&mut out, &mut text);
            let _ = std::io::Read::read_to_string(&mut err, &mut error);
            (text, error)
        });
        let Some(status) = os::wait_end(&mut child, Duration::from_secs(60)) else {
            os::signal(&child, libc::SIGKILL);
            bail!("reading {} hangs", path.display());
        };
        let (text, error) = text
            .join()
            .map_err(|_| anyhow::anyhow!("the thread panicked"))?;
        anyhow::ensure!(
            status.success(),
            "read {}: {}",
            path.display(),
            error.trim()
        );
        Ok(serde_json::from_str(&text)?)
    }
}
