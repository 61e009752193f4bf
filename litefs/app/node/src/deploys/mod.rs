//! Deploys: the I/O around `protocol::deploys` (docs/internals/deploys.md).
//!
//! | module | job |
//! |---|---|
//! | `deployer` | the loop: it collects the facts, and takes the next step |
//! | `trial` | the programs of a release that has not served: their guard, and the verdict |
//! | `copies` | the savepoint before a migration, and the undo |
//! | `prover` | which commits are the migration |
//! | `settings` | the digest of the variables and settings |
//! | `data` | questions about the databases, and waits for a majority |
//! | `site` | the parts of the node, the requests to the primary, and its replies |

mod copies;
mod data;
mod deployer;
mod prover;
mod settings;
mod site;
mod trial;

use std::convert::Infallible;
use std::ffi::OsString;
use std::sync::Arc;

use litefs_cluster::ports::Ports;
use litefs_config::Resolved;
use litefs_exec::Supervisor;

pub(crate) use site::Site;

/// Returns whether this node takes part in deploys.
fn takes_part(config: &Resolved) -> bool {
    let election = &config.lease.election;
    election.deploy.is_some() && election.release.is_some() && config.lease.role.is_elected()
}

/// Finds the id of this node's release. Without one, a migration takes the role at each start.
pub(crate) fn name_release(config: &mut Resolved) {
    if config.lease.election.deploy.is_some() {
        config.lease.election.release = litefs_exec::release::id(config);
    }
    if takes_part(config) {
        // The release decides who has the role.
        config.lease.election.promote = false;
        return;
    }
    let litefs = std::env::current_exe().map_or_else(|_| "litefs".into(), OsString::from);
    let url = config.lease.advertise_url.to_string();
    for command in config
        .exec
        .iter_mut()
        .filter(|it| it.migrate && !it.if_primary)
    {
        command.if_candidate = true;
        if config.lease.role.is_elected() {
            let words =
                ["run", "--url", &url, "--promote", "--wait", "10m", "--"].map(OsString::from);
            command.name.get_or_insert_with(|| "migrate".to_owned());
            command
                .argv
                .splice(..0, [litefs.clone()].into_iter().chain(words));
        }
    }
}

/// Tells the ledger of the programs, before other nodes can ask about them.
pub(crate) fn announce(config: &Resolved, ports: &Arc<Ports>) {
    let (election, ledger) = (&config.lease.election, &ports.ledger);
    if let Some(release) = election.release.as_ref().filter(|_| takes_part(config)) {
        ledger.take_part(release);
        if ledger.releases().open.is_some() {
            // INV-DEPLOY-4: this node may have a migration to undo.
            trial::Barrier::raise(ports, None);
        }
        ledger.change_own(|own| {
            own.fault = Some("this node has not started its release yet".to_owned())
        });
    }
    let boots = !config.exec.is_empty() && config.proxy.iter().any(|it| !it.is_primary_only);
    ledger.change_own(|own| own.is_booting = boots);
}

/// Starts and halts the programs as their release demands, and notes when the server has booted.
pub(crate) async fn run(
    config: &Resolved,
    site: &Arc<Site>,
    supervisor: &Arc<Supervisor>,
) -> Infallible {
    let deploying = async {
        match deployer::Deployer::new(config, site, supervisor) {
            Some(deployer) => deployer.run().await,
            None => std::future::pending().await,
        }
    };
    tokio::join!(deploying, site.watch_boots()).0
}
