//! Finds the machines that a node with an empty volume must wake, and must hear before it begins a
//! cluster.
//!
//! Fly's name `APP.internal` lists only running Machines. The TXT record `all.vms.APP.internal` has
//! the id and the region of each, and `ID.vm.APP.internal` is its address
//! (fly.io/docs/networking/private-networking).

use std::net::IpAddr;

use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::RData;

use litefs_config::NodeUrl;

fn is_fly_app(peer: &NodeUrl) -> bool {
    let host = peer.host().trim_end_matches('.').to_ascii_lowercase();
    (host.split_once('.')).is_some_and(|(_, domain)| domain == "internal")
}

/// Returns whether `own` is the address of a Machine of a Fly app among `peers`, and there is a
/// name server to ask for the others.
#[must_use]
pub fn is_machine_of(own: &NodeUrl, peers: &[NodeUrl]) -> bool {
    let is_own = |app: &NodeUrl| own.host().ends_with(&format!(".vm.{}", app.host()));
    peers.iter().any(|app| is_fly_app(app) && is_own(app)) && TokioResolver::builder_tokio().is_ok()
}

/// Returns the Machines in the text of that record.
fn listed(text: &str, app: &NodeUrl) -> Vec<NodeUrl> {
    let ids = (text.split(',')).filter_map(|entry| entry.split_whitespace().next());
    let ids = ids.filter(|id| id.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    Vec::from_iter(ids.map(|id| NodeUrl::new(format!("{id}.vm.{}", app.host()), app.port())))
}

/// Returns the addresses of all Machines of the Fly apps among `peers`, also of stopped ones.
///
/// # Errors
/// The name server does not answer. The text says why.
pub async fn on_fly(peers: &[NodeUrl]) -> Result<Vec<NodeUrl>, String> {
    let mut found = Vec::new();
    for app in peers.iter().filter(|peer| is_fly_app(peer)) {
        let name = format!("all.vms.{}.", app.host().trim_end_matches('.'));
        let resolver = TokioResolver::builder_tokio().and_then(|builder| builder.build());
        let resolver = resolver.map_err(|error| error.to_string())?;
        let lookup = match resolver.txt_lookup(name.as_str()).await {
            Ok(lookup) => lookup,
            Err(error) if error.is_no_records_found() => continue,
            Err(error) => return Err(format!("look up {name}: {error}")),
        };
        for record in lookup.answers() {
            if let RData::TXT(text) = &record.data {
                // A long text comes in pieces of 255 bytes (RFC 1035, 3.3).
                found.extend(listed(
                    &String::from_utf8_lossy(&text.txt_data.concat()),
                    app,
                ));
            }
        }
    }
    Ok(found)
}

/// Returns the host name by which a peer is woken: the first part of its name.
#[must_use]
pub fn hostname(peer: &NodeUrl) -> Option<&str> {
    let is_one_machine = peer.host().parse::<IpAddr>().is_err()
        && !peer.host().starts_with('_')
        && !is_fly_app(peer);
    peer.host().split('.').next().filter(|_| is_one_machine)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_gives_addresses_and_those_give_host_names() {
        let app = NodeUrl::new("shop.internal", 20202);
        let found = listed("e2865641be9786 ams,148e21ea7e1189 sin,", &app);
        assert_eq!(
            found[1].authority(),
            "148e21ea7e1189.vm.shop.internal:20202"
        );
        let others = ["10.0.0.1", "_litefs._tcp.shop", "n2"].map(|it| NodeUrl::new(it, 1));
        let names = found.iter().chain([&app]).chain(&others);
        assert_eq!(
            Vec::from_iter(names.filter_map(hostname)),
            ["e2865641be9786", "148e21ea7e1189", "n2"]
        );
    }

    proptest::proptest! {
        #[test]
        fn any_text_names_only_machines_of_the_app(text in "[a-c0-9 ,./@\n\u{e9}]{0,40}") {
            for machine in listed(&text, &NodeUrl::new("shop.internal", 1)) {
                let id = machine.host().strip_suffix(".vm.shop.internal");
                assert_eq!(hostname(&machine), id);
            }
        }
    }
}
