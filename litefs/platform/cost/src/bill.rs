//! Gives a month its prices.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::cluster::Cluster;
use crate::month::{BackupMonth, Month};
use crate::prices::Store;
use crate::report::{bytes, count};
use crate::{GB, Prices};

/// One line of the bill.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Item {
    pub(crate) id: &'static str,
    pub(crate) text: String,
    pub(crate) price: f64,
}

fn item(id: &'static str, text: String, price: f64) -> Item {
    Item { id, text, price }
}

pub(crate) fn total(items: &[Item]) -> f64 {
    items.iter().map(|item| item.price).sum()
}

pub(crate) fn items(cluster: &Cluster<'_>, month: &Month, prices: &Prices) -> Vec<Item> {
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    let (mut machines, mut volume_gb, mut traffic) = (0.0, 0.0, 0.0);
    for (node, sent) in cluster.nodes.iter().zip(&month.sent) {
        *kinds.entry(&node.machine.name).or_default() += 1;
        let running = node.machine.month.0 * prices.machine_factor(&node.region);
        machines += node.awake * running + (1.0 - node.awake) * prices.stopped_machine.0;
        volume_gb += node.volume_gb;
        traffic += sent / GB * prices.zone(&node.region).between_regions_gb.0;
    }
    let kinds = Vec::from_iter(kinds.iter().map(|(name, count)| format!("{count} {name}")));
    let between = bytes(month.bytes_between_regions);
    let mut items = vec![
        item("machines", kinds.join(", "), machines),
        item(
            "volumes",
            format!("{volume_gb} GB"),
            volume_gb * prices.volume_gb.0,
        ),
        item("traffic", format!("{between} between regions"), traffic),
    ];
    if let (Some(backup), Some((_, store))) = (&month.backup, cluster.backup) {
        let internet_gb = prices.zone(&cluster.nodes[0].region).internet_gb.0;
        items.extend(of_backup(backup, store, internet_gb));
    }
    items
}

fn of_backup(backup: &BackupMonth, store: &Store, internet_gb: f64) -> [Item; 3] {
    let all = backup.uploads.zip(backup.maintenance, |a, b| a + b);
    let (writes, reads) = (all.write_requests, all.read_requests);
    let (sent, received) = (all.sent_bytes, all.received_bytes);
    [
        item(
            "backup-requests",
            format!("{} writes and {} reads", count(writes), count(reads)),
            store.thousand_writes.of(writes / 1000.0) + store.thousand_reads.of(reads / 1000.0),
        ),
        item(
            "backup-storage",
            format!("{} in {}", bytes(backup.stored_bytes), store.name),
            store.stored_gb.of(backup.stored_bytes / GB),
        ),
        item(
            "backup-traffic",
            format!("{} up and {} down", bytes(sent), bytes(received)),
            sent / GB * internet_gb + store.downloaded_gb.of(received / GB),
        ),
    ]
}
