//! Ends the way back to the old image, once the adopted data is the cluster's and in use.

use std::sync::Arc;

use litefs_cluster::ports::Ports;
use litefs_config::Resolved;

/// Moves the originals of `adopt` aside once the node is ready, and a release has served. A node
/// without deploys knows of no release.
pub(crate) async fn retire(config: Resolved, ports: Arc<Ports>) {
    let (mut ready, mut changes) = (ports.ready.subscribe(), ports.admission().changes());
    if config.data.volumes.is_empty() || ready.wait_for(|is| *is).await.is_err() {
        return;
    }
    while ports.admission().release().is_some() && ports.admission().current_release().is_none() {
        if changes.changed().await.is_err() {
            return;
        }
    }
    // A panic is in the log.
    let retired = tokio::task::spawn_blocking(move || litefs_adoption::retire(&config)).await;
    if let Ok(Err(error)) = retired {
        tracing::error!(
            error = format!("{error:#}"),
            "the originals stay in place, where the old image would serve old data; the next start tries again"
        );
    }
}
