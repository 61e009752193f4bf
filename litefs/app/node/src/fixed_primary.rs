//! The checks of a fixed primary, which has no election to tell it of other nodes.
//!
//! | the node ends if | it learns that |
//! |---|---|
//! | another node is the primary that its file names | by asking its own `lease.advertise-url` who answers |
//! | it is empty, and a replica has the data | by listening for replicas first |
//!
//! The mount holds the writes of programs until both checks have passed.

use std::net::UdpSocket;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::bail;
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::phases::Joined;
use litefs_cluster::dns::Resolver;
use litefs_cluster::peers::ASK;
use litefs_cluster::ports::Ports;
use litefs_config::{NodeUrl, Resolved, Role};
use litefs_rpc::client::Client;

/// How often a node asks again, until it has reached itself.
const AGAIN: Duration = Duration::from_secs(2);
/// A longer `lease.reconnect-delay` would outlast the mount's hold of programs.
const LONGEST_LISTEN: Duration = Duration::from_secs(20);

/// The node that responds at an address. The greatest of several addresses counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Answer {
    Nobody,
    This,
    Another,
}

/// Why a fixed primary has stopped by itself after its start.
pub(crate) type Deposed = Arc<OnceLock<String>>;

/// Lets programs write, unless this node must not begin. The API must be served.
pub(crate) async fn check(
    config: &Resolved,
    joined: &Joined,
    deposed: &Deposed,
) -> anyhow::Result<()> {
    if config.lease.role != Role::Primary {
        return Ok(());
    }
    let ports = &joined.roles.ports;
    let is_listening = &joined.newcomer().is_listening;
    let listening = async {
        match is_listening.load(Ordering::Acquire) {
            true => listen_for_replicas(config, joined).await,
            false => Ok(()),
        }
    };
    let checked = tokio::try_join!(check_address(config, ports, deposed), listening);
    is_listening.fetch_and(checked.is_err(), Ordering::Release);
    ports.node.mount.start.decide(checked.is_ok());
    ports.node.hooks.role_changed.notify();
    if checked.is_err() && ports.positions().is_empty() {
        // The node can then follow the real primary.
        ports.data_dir.set_cluster_id("")?;
    }
    checked.map(drop)
}

/// Fails if a replica with data calls. A replica calls again after `lease.reconnect-delay`.
async fn listen_for_replicas(config: &Resolved, joined: &Joined) -> anyhow::Result<()> {
    let mut strangers = joined.newcomer().stranger.subscribe();
    let patience = LONGEST_LISTEN.min(config.lease.reconnect_delay.saturating_mul(2));
    let Ok(Ok(replica)) = timeout(patience, strangers.wait_for(Option::is_some)).await else {
        return Ok(());
    };
    let (replica, dir) = (replica.as_deref().unwrap_or_default(), &config.data.dir);
    let dir = litefs_base::shell::word(dir);
    bail!(
        "this fixed primary has no database in {dir}, and its replica {replica} has some, so it \
         does not begin empty. Mount its volume there. If that is lost, stop {replica}, copy its \
         data.dir here (`rsync -a {replica}:{dir}/ {dir}/`), and start both. To give the \
         data up, start {replica} on an empty data.dir"
    )
}

async fn check_address(
    config: &Resolved,
    ports: &Arc<Ports>,
    deposed: &Deposed,
) -> anyhow::Result<()> {
    let url = &config.lease.advertise_url;
    match ask(url, ports).await {
        Answer::This => Ok(()),
        Answer::Another => bail!(second_primary(url)),
        Answer::Nobody if config.lease.is_presumed_primary && !is_here(url).await => bail!(
            "lease.advertise-url, {url}, is no address of this machine, and no node answers there. \
             Write `candidate: true` under lease if this node is the fixed primary, and \
             `candidate: false` on all other nodes"
        ),
        // A load balancer or a NAT may lead here only later, or never.
        Answer::Nobody => {
            tokio::spawn(keep_asking(url.clone(), ports.clone(), deposed.clone()));
            Ok(())
        }
    }
}

/// Stops this node if the machine at its address was only down.
async fn keep_asking(url: NodeUrl, ports: Arc<Ports>, deposed: Deposed) {
    loop {
        #[expect(clippy::disallowed_methods, reason = "polls other nodes")]
        tokio::time::sleep(AGAIN).await;
        match ask(&url, &ports).await {
            Answer::Nobody => {}
            Answer::This => return,
            Answer::Another => break,
        }
    }
    let _ = deposed.set(second_primary(&url));
    // The node and its programs stop as they do for an operator. A process may signal itself.
    let this = rustix::process::getpid();
    let _ = rustix::process::kill_process(this, rustix::process::Signal::TERM);
}

fn second_primary(url: &NodeUrl) -> String {
    format!(
        "another node answers at lease.advertise-url, {url}, so this node must not be the fixed \
         primary too. Write `candidate: false` under lease to make it a replica. If it is to take \
         over, stop that node, and give all nodes this one's URL"
    )
}

/// Asks each address of a URL.
async fn ask(url: &NodeUrl, ports: &Ports) -> Answer {
    let own = &format!("{:016X}", ports.node.node_id);
    let urls = Resolver::default().urls(std::slice::from_ref(url)).await;
    let urls = urls.iter().filter_map(|url| url.parse().ok());
    let asked = Vec::from_iter(urls.map(|url| async move {
        let client = Client::with_dialer(url, &ports.dialer);
        match timeout(ASK, client.get("/info")).await {
            Ok(Ok(response)) => match response.headers().get("litefs-id") {
                Some(id) if id == own => Answer::This,
                Some(_) => Answer::Another,
                None => Answer::Nobody,
            },
            // Two machines that name no other have each made a secret.
            Ok(Err(error)) if error.is_of_another_secret() => Answer::Another,
            _ => Answer::Nobody,
        }
    }));
    let answers = join_all(asked).await;
    answers.into_iter().max().unwrap_or(Answer::Nobody)
}

/// Returns whether a URL names this machine. Only its own addresses can be bound (ip(7)).
async fn is_here(url: &NodeUrl) -> bool {
    if url.host() == litefs_config::os_hostname() {
        return true;
    }
    let found = timeout(ASK, tokio::net::lookup_host((url.host(), 0))).await;
    let mut addresses = found.into_iter().flatten().flatten();
    addresses.any(|address| UdpSocket::bind(address).is_ok())
}
