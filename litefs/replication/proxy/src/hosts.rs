//! Learns the hosts under which visitors get pages, for the check of the next release (`check`).
//!
//! A visitor can name any host, and a static file may succeed with it. So a host is *proven* only
//! once the serving program has answered the check better with it than without it. A new host never
//! displaces a proven one. The node stores its hosts, and takes those of the primary at its start.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hyper::HeaderMap;
use hyper::header::{HOST, HeaderValue};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::check::{Checked, Page, is_success, may_refuse};
use super::forwarded::{X_FORWARDED_HOST, X_FORWARDED_PROTO};
use super::headers::elements;
use litefs_base::files;

/// The route by which a node asks the primary for its [`List`].
pub(super) const PATH: &str = "/v1/routing/hosts";
const FORMAT: u32 = 1;
/// The most hosts that are kept, and that wait for their proof.
const MAX_COUNT: usize = 8;
/// The most hosts that count as seen.
const MAX_SEEN_COUNT: usize = 1024;
/// A name of the DNS (RFC 1035, 2.3.4), and a port.
const MAX_HOST_LEN: usize = 260;
/// A host may gain or lose its page without a deploy. So a proof and its failure last this long.
const PROOF: Duration = Duration::from_secs(600);
/// How long the program may take for one check.
const PATIENCE: Duration = Duration::from_secs(10);
/// The pause after a host without proof. Visitors can name any number of those.
const PAUSE: Duration = Duration::from_millis(100);

/// The scheme and the host of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Origin {
    /// In lower case. It may have a port.
    pub(super) host: String,
    is_https: bool,
}

impl Origin {
    pub(super) fn new(host: &str, is_https: bool) -> Origin {
        let host = host.to_ascii_lowercase();
        Origin { host, is_https }
    }

    pub(super) fn scheme(&self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }

    /// Returns the host without the parts that programs ignore.
    pub(super) fn name(&self) -> &str {
        let parts = self.host.rsplit_once(':');
        let name = parts.filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
        (name.map_or(&*self.host, |(name, _)| name)).trim_end_matches('.')
    }

    /// Returns whether it can name a site. An address names one machine, which the next may refuse.
    fn is_of_site(&self) -> bool {
        let name = self.name();
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        self.host.len() <= MAX_HOST_LEN
            && name.bytes().all(is_part)
            && name.bytes().any(|byte| byte.is_ascii_alphabetic())
            && name != "localhost"
    }
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}://{}", self.scheme(), self.host)
    }
}

/// An origin at which a visitor has got a success.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Host {
    pub(super) origin: Origin,
    /// The status of the check without this host, if it is proven.
    without: Option<u16>,
}

impl Host {
    pub(super) fn is_proven(&self) -> bool {
        self.without.is_some()
    }

    /// A 403 may also ask for a login. It refuses a host only in a program that has used it so.
    pub(super) fn is_refused_by(&self, status: u16) -> bool {
        may_refuse(status) && (status != 403 || self.without == Some(403))
    }
}

/// The hosts, oldest first, as nodes send and store them (formats/pages.md).
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct List {
    format: u32,
    hosts: Vec<Host>,
}

impl List {
    fn into_hosts(self) -> Vec<Host> {
        let is_known = self.format == FORMAT;
        let sound = (self.hosts.into_iter()).filter(|host| is_known && host.origin.is_of_site());
        sound.take(MAX_COUNT).collect()
    }
}

pub(super) struct Hosts {
    file: PathBuf,
    hasher: RandomState,
    /// A leaf lock.
    state: Mutex<State>,
    /// Held while the list changes and is stored. Order: before `state`.
    changing: tokio::sync::Mutex<()>,
    /// Wakes the task that calls [`Hosts::learn`].
    pub(super) is_due: Notify,
}

#[derive(Default)]
struct State {
    hosts: Vec<Host>,
    /// The origins that wait for their proof with their hashes, oldest first.
    waiting: Vec<(u64, Origin)>,
    /// The hashes of the origins since `seen_since`.
    seen: HashSet<u64>,
    seen_since: Option<Instant>,
    /// When all hosts were last tried.
    proven_at: Option<Instant>,
    /// The last status of the check without a host of visitors.
    own_status: Option<u16>,
    /// The last status of the whole check, or its first success.
    status: Option<u16>,
}

impl Hosts {
    /// A damaged file counts as empty.
    pub(super) fn load(file: PathBuf) -> Hosts {
        let list = serde_json::from_slice(&files::read_small(&file).unwrap_or_default());
        Hosts {
            file,
            hasher: RandomState::new(),
            state: Mutex::new(State {
                hosts: list.map_or_else(|_| Vec::new(), List::into_hosts),
                ..State::default()
            }),
            changing: <_>::default(),
            is_due: Notify::new(),
        }
    }

    pub(super) fn all(&self) -> Vec<Host> {
        self.state.lock().hosts.clone()
    }

    pub(super) fn list(&self) -> List {
        let (format, hosts) = (FORMAT, self.all());
        List { format, hosts }
    }

    /// Returns the status of the check, once the serving program has answered it.
    pub(super) fn status(&self) -> Option<u16> {
        self.state.lock().status
    }

    /// Returns whether the primary's hosts might help the check.
    pub(super) fn is_lacking(&self) -> bool {
        let state = self.state.lock();
        !state.status.is_some_and(is_success) && !state.hosts.iter().any(Host::is_proven)
    }

    /// Notes the status of the check without a host of visitors, and without redirects.
    pub(super) fn note_glance(&self, status: u16) {
        let mut state = self.state.lock();
        if is_success(status) {
            (state.own_status, state.status) = (Some(status), Some(status));
        } else if status < 500 && state.status.is_none() {
            self.is_due.notify_one();
        }
    }

    /// Notes the result of the whole check.
    pub(super) fn note_verdict(&self, checked: &Checked) {
        if checked.is_good() {
            let mut state = self.state.lock();
            state.status = Some(checked.status);
            if checked.origin.is_none() {
                state.own_status = Some(checked.status);
            }
        }
    }

    /// Notes the headers of a visitor's request that has succeeded.
    pub(super) fn note_success(&self, headers: &HeaderMap, now: Instant) {
        fn first(value: &HeaderValue) -> Option<&str> {
            elements(value).next()
        }
        let is_https = headers.get(X_FORWARDED_PROTO).and_then(first) == Some("https");
        let mut state = self.state.lock();
        let is_old = state.seen_since.is_none_or(|since| now >= since + PROOF);
        if is_old || state.seen.len() >= MAX_SEEN_COUNT {
            (state.seen, state.seen_since) = (HashSet::new(), Some(now));
        }
        let values = [headers.get(HOST), headers.get(X_FORWARDED_HOST)];
        for host in values.into_iter().flatten().filter_map(first) {
            let hash = self.hasher.hash_one((host, is_https));
            let origin = state.seen.insert(hash).then(|| Origin::new(host, is_https));
            let Some(origin) = origin.filter(Origin::is_of_site) else {
                continue;
            };
            if state.waiting.len() == MAX_COUNT {
                // Its next visitor brings it back.
                let (dropped, _) = state.waiting.remove(MAX_COUNT / 2);
                state.seen.remove(&dropped);
            }
            state.waiting.push((hash, origin));
        }
        // The last try may have found no program.
        if !state.waiting.is_empty() {
            self.is_due.notify_one();
        }
    }

    /// Takes the primary's hosts, if it has any.
    pub(super) async fn adopt(&self, list: List) {
        let (hosts, _changing) = (list.into_hosts(), self.changing.lock().await);
        if !hosts.is_empty() && self.replace(hosts).await {
            self.is_due.notify_one();
        }
    }

    /// Stores other hosts. Returns whether they differ.
    async fn replace(&self, hosts: Vec<Host>) -> bool {
        if std::mem::replace(&mut self.state.lock().hosts, hosts.clone()) == hosts {
            return false;
        }
        let (path, list) = (self.file.clone(), self.list());
        let storing = tokio::task::spawn_blocking(move || {
            let new = files::with_suffix(&path, ".new");
            std::fs::write(&new, serde_json::to_vec(&list)?)?;
            #[allow(
                clippy::disallowed_methods,
                reason = "the next visitor replaces a lost file"
            )]
            std::fs::rename(new, path)
        });
        // An ill disk has its own line in the log, and must not hold up the node's start.
        let _ = tokio::time::timeout(PAUSE, storing).await;
        true
    }

    /// Tries the waiting origins on the serving program. That costs no request while the check
    /// succeeds without them.
    pub(super) async fn learn(&self, page: Page<'_>) -> Option<()> {
        let _changing = self.changing.lock().await;
        let (known, is_stale) = {
            let state = self.state.lock();
            let is_stale = state.proven_at.is_none_or(|at| at.elapsed() >= PROOF);
            // Django mails its administrators about each request that it refuses for its host.
            let is_final =
                |status: u16| is_success(status) || status < 500 && !state.hosts.is_empty();
            let is_valid = |status: &u16| is_final(*status) || !is_stale;
            (state.own_status.filter(is_valid), is_stale)
        };
        let own = match known {
            Some(status) => status,
            None => visit(page, &page.own_origin()).await?,
        };
        if is_stale {
            self.prove_again(page, own).await?;
            let mut state = self.state.lock();
            // An error may pass, and then it has proven nothing.
            (state.own_status, state.proven_at) = (Some(own), (own < 500).then(Instant::now));
        }
        while let Some(origin) = self.next_waiting() {
            let mut hosts = self.all();
            let is_known = hosts.iter().any(|host| host.origin.name() == origin.name());
            if hosts.len() == MAX_COUNT || is_known {
                continue;
            }
            let Ok(host) = prove(page, origin, own).await else {
                #[expect(clippy::disallowed_methods, reason = "limits the rate")]
                tokio::time::sleep(PAUSE).await;
                continue;
            };
            hosts.push(host);
            self.replace(hosts).await;
        }
        if !self.status().is_some_and(is_success) {
            let hosts = self.all();
            let status = match is_success(own) || hosts.is_empty() {
                true => own,
                false => within_patience(page.judge(&hosts)).await?.status,
            };
            self.state.lock().status = Some(status);
        }
        Some(())
    }

    fn next_waiting(&self) -> Option<Origin> {
        let waiting = &mut self.state.lock().waiting;
        (!waiting.is_empty()).then(|| waiting.remove(0).1)
    }

    /// Drops the hosts that have lost their page. If all fail, the fault is the program's.
    async fn prove_again(&self, page: Page<'_>, own: u16) -> Option<()> {
        let (mut kept, mut has_failed) = (Vec::new(), false);
        for host in self.all() {
            match prove(page, host.origin, own).await {
                Ok(host) => kept.push(host),
                Err(status) => has_failed |= status? >= 500,
            }
        }
        if !kept.is_empty() || !has_failed {
            self.replace(kept).await;
        }
        Some(())
    }
}

async fn within_patience<T>(asking: impl Future<Output = Option<T>>) -> Option<T> {
    tokio::time::timeout(PATIENCE, asking).await.ok()?
}

async fn visit(page: Page<'_>, origin: &Origin) -> Option<u16> {
    within_patience(page.visit(origin)).await
}

/// Returns the host if it is worth keeping, and else its status. `own` is the status without it.
async fn prove(page: Page<'_>, origin: Origin, own: u16) -> Result<Host, Option<u16>> {
    if is_success(own) {
        // The next release may be the first that cares. The operator's own host needs no proof.
        let without = (origin.name() == page.own_origin().name()).then_some(400);
        return Ok(Host { origin, without });
    }
    let (status, without) = (visit(page, &origin).await.ok_or(None)?, Some(own));
    let host = Host { origin, without };
    match status < 500 && status != own && !host.is_refused_by(status) {
        true => Ok(host),
        false => Err(Some(status)),
    }
}
