//! Lets a command on one node ask another node of its cluster.
//!
//! `status` and `doctor` print commands with the `--url` of the node that they concern. A user who
//! can read the cluster's secret needs no token for them: the secret signs a node's certificate.

use std::net::IpAddr;
use std::sync::OnceLock;

use litefs_config::{self as config, NodeUrl, SecretSource};
use litefs_net::Dialer;
use litefs_rpc::client::Client;
use litefs_security::{Identity, Keys, Secrets, Security, Tokens, read_text, read_variable};

/// The id in a command's certificate. Nodes draw theirs at random.
const COMMAND_ID: u64 = u64::MAX;
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(3);

/// Makes a command's client. A token wins, and a node of this machine knows its user already.
pub(crate) fn client(url: NodeUrl) -> Client {
    static MEMBER: OnceLock<Option<Dialer>> = OnceLock::new();
    let host = url.host().trim_matches(['[', ']']);
    let is_here = host == "localhost"
        || (host.parse()).is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified());
    if is_here || std::env::var_os("LITEFS_TOKEN").is_some_and(|token| !token.is_empty()) {
        return Client::new(url);
    }
    match MEMBER.get_or_init(|| member().filter(|dialer| !is_of_another_cluster(&url, dialer))) {
        Some(dialer) => Client::with_dialer(url, dialer),
        None => Client::new(url),
    }
}

/// Such a node may be on this machine, and know its user. The caller may be inside a runtime.
fn is_of_another_cluster(url: &NodeUrl, dialer: &Dialer) -> bool {
    let client = Client::with_dialer(url.clone(), dialer);
    let ask = || {
        crate::block_on(async { Ok(tokio::time::timeout(PATIENCE, client.get("/info")).await?) })
    };
    let asked = std::thread::scope(|scope| scope.spawn(ask).join());
    matches!(asked, Ok(Ok(Err(error))) if error.is_of_another_secret())
}

/// Returns a dialer with the secret of this machine's litefs.yml.
fn member() -> Option<Dialer> {
    let text = match config::load_for_command(None).ok()?.security.secret {
        SecretSource::File(path) | SecretSource::Beside(path) => read_text(&path).ok()?,
        SecretSource::Variable(name) => read_variable(&name)?,
    };
    let identity = Identity {
        node_id: COMMAND_ID,
        hosts: Vec::new(),
    };
    let keys = Keys::new(&Secrets::parse(&text).ok()?, &identity).ok()?;
    Some(Dialer::Node(Security::new(keys, Tokens::default())))
}
