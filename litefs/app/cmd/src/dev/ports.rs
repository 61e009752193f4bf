//! Finds the port of a program that ignores `PORT`, among those that it has asked for.
//!
//! All regions share one network. So the cluster starts again once that port is known, and `calls`
//! gives each region its own in its place. The program's further ports stay as they are.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::calls::Asked;
use super::cluster::Cluster;

/// After a port with a page, the program gets this time to open a better one.
const AFTER_PAGE: Duration = Duration::from_secs(4);
/// The same after another port, which may be that of a debugger or of metrics.
const AFTER_OTHER: Duration = Duration::from_secs(12);
/// A server for development may compile at its first request.
const RESPONSE: Duration = Duration::from_secs(20);

/// Ends a start. The next one knows the program's ports.
#[derive(Debug, Default, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the program has ports of its own")]
pub(super) struct OwnPorts {
    /// The port of its pages, if that is news.
    pub(super) pages: Option<u16>,
    /// The others. Only one copy can have them, and no proxy.
    pub(super) further: Vec<u16>,
}

impl OwnPorts {
    pub(super) fn in_words(&self) -> String {
        let further = Vec::from_iter(self.further.iter().map(u16::to_string)).join(", ");
        let cause = match (self.pages, further.as_str()) {
            (None, _) => format!("The program listens on {further}."),
            (Some(port), "") => format!("The program serves port {port}, and ignores $PORT."),
            (Some(port), _) => {
                format!("The program serves port {port}, and also listens on {further}.")
            }
        };
        format!(
            "{cause} The regions start again, so that their ports do not collide. To name the \
             site's port yourself, give --program-port."
        )
    }
}

/// What a port gives for a GET of `/`. A later one is more likely the program's site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Answer {
    NoHttp,
    Http,
    /// HTML without an error, or a redirect.
    Page,
}

/// Watches the first region's program while it starts.
pub(super) struct Search {
    answers: BTreeMap<u16, Answer>,
    /// When the last of those came.
    since: Instant,
}

impl Search {
    pub(super) fn new() -> Search {
        Search {
            answers: BTreeMap::new(),
            since: Instant::now(),
        }
    }

    pub(super) fn has_candidate(&self) -> bool {
        self.answers.values().any(|it| *it != Answer::NoHttp)
    }

    /// Fails once the cluster has to start again.
    pub(super) fn check(&mut self, cluster: &Cluster) -> Result<(), OwnPorts> {
        let (program, first) = (&cluster.plan.program, &cluster.nodes[0]);
        if !program.may_find_ports {
            return Ok(());
        }
        let mut asked = first.asked_ports();
        let has_own = asked.iter().any(|it| Some(it.port) == program.fixed_port());
        asked.retain(|it| Some(it.port) != program.fixed_port() && it.port != first.ports.program);
        let is_proxy = |port| cluster.nodes.iter().any(|node| node.ports.proxy == port);
        let restart = |pages| {
            let others = asked.iter().map(|it| it.port);
            let is_held = |port: &u16| is_proxy(*port) || connect(*port).is_some();
            let further = Vec::from_iter(others.filter(|it| Some(*it) != pages).filter(is_held));
            OwnPorts { pages, further }
        };
        if first.has_listening_program() {
            let own = restart(None);
            let has_copies = cluster.nodes.len() > 1 && !program.is_primary_only();
            let collides = |port: &u16| is_proxy(*port) || has_own && has_copies;
            return match own.further.iter().any(collides) {
                true => Err(own),
                false => Ok(()),
            };
        }
        // A proxy has kept the program from that port. The first node may have ended since.
        let others = cluster.nodes.iter().filter(|it| it.process.is_started());
        let taken = Vec::from_iter(others.chain([first]).map(|it| it.ports.proxy));
        if asked.iter().any(|it| taken.contains(&it.port)) {
            return Err(restart(None));
        }
        for port in asked.iter().map(|it| it.port) {
            if !self.answers.contains_key(&port)
                && let Some(stream) = connect(port)
            {
                self.answers.insert(port, ask(stream));
                self.since = Instant::now();
            }
        }
        let quiet = self.since.elapsed();
        if choose(&asked, &self.answers, quiet).is_none() {
            return Ok(());
        }
        // A proxy in front of the program may have got its first route meanwhile.
        for (port, answer) in self.answers.iter_mut().filter(|it| *it.1 == Answer::Http) {
            *answer = connect(*port).map_or(Answer::NoHttp, ask);
        }
        choose(&asked, &self.answers, quiet).map_or(Ok(()), |port| Err(restart(Some(port))))
    }
}

/// Prefers a page, then a port that other machines may reach, and then the first.
fn choose(asked: &[Asked], answers: &BTreeMap<u16, Answer>, quiet: Duration) -> Option<u16> {
    let answered = (asked.iter().rev()).filter_map(|it| Some((*answers.get(&it.port)?, it)));
    let (answer, best) = answered.max_by_key(|(answer, it)| (*answer, it.is_public))?;
    let is_rival = |it: &Asked| it.is_public && answers.get(&it.port) == Some(&Answer::Http);
    match answer {
        Answer::Page if best.is_public || !asked.iter().any(is_rival) => quiet > AFTER_PAGE,
        Answer::Page | Answer::Http => quiet > AFTER_OTHER,
        Answer::NoHttp => false,
    }
    .then_some(best.port)
}

pub(super) fn connect(port: u16) -> Option<TcpStream> {
    TcpStream::connect(("localhost", port))
        .and_then(litefs_net::unless_mirrored)
        .ok()
}

fn ask(mut stream: TcpStream) -> Answer {
    let request =
        "GET / HTTP/1.1\r\nHost: localhost\r\nAccept: text/html\r\nConnection: close\r\n\r\n";
    let mut head = Vec::new();
    // What has arrived before an error counts.
    let _ = (stream.set_read_timeout(Some(RESPONSE)))
        .and_then(|()| stream.write_all(request.as_bytes()))
        .and_then(|()| stream.take(4096).read_to_end(&mut head));
    let head = String::from_utf8_lossy(&head).to_ascii_lowercase();
    match head.strip_prefix("http/1.").and_then(|it| it.get(2..5)) {
        // Node's debugger gives 400.
        None | Some("400") => Answer::NoHttp,
        Some(code) if code.starts_with('3') || code < "400" && head.contains("text/html") => {
            Answer::Page
        }
        Some(_) => Answer::Http,
    }
}

#[cfg(test)]
mod tests {
    use super::Answer::{Http, NoHttp, Page};
    use super::*;

    #[test]
    fn the_site_is_the_first_public_port_with_a_page_and_other_ports_wait_longer() {
        for (ports, seconds, expected) in [
            (
                &[(81, Page, false), (80, Page, true), (82, Http, true)][..],
                5,
                Some(80),
            ),
            (&[(80, Page, false), (81, Page, false)], 5, Some(80)),
            (&[(80, Page, false)], 1, None),
            (&[(81, Page, false), (80, Http, true)], 5, None),
            (&[(9229, Http, false)], 5, None),
            (&[(25, NoHttp, true), (80, Http, false)], 13, Some(80)),
            (&[(25, NoHttp, true)], 60, None),
        ] {
            let asked = ports
                .iter()
                .map(|&(port, _, is_public)| Asked { port, is_public });
            let answers = ports.iter().map(|it| (it.0, it.1)).collect();
            let chosen = choose(
                &Vec::from_iter(asked),
                &answers,
                Duration::from_secs(seconds),
            );
            assert_eq!(chosen, expected, "{ports:?}");
        }
    }
}
