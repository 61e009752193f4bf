//! The bytes and requests of a month, before they get their prices.

use serde::Serialize;

use crate::cluster::Cluster;
use crate::{MONTH_SECONDS, backup, traffic};

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Month {
    pub(crate) commits: f64,
    pub(crate) bytes_between_regions: f64,
    /// Only a measurement has these. They are free.
    pub(crate) bytes_within_regions: Option<f64>,
    /// The part of `bytes_between_regions` that each node sends, in the order of the nodes.
    #[serde(skip)]
    pub(crate) sent: Vec<f64>,
    pub(crate) backup: Option<BackupMonth>,
}

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BackupMonth {
    /// Uploads of commits, and their merges. Of a measurement: all that was counted.
    pub(crate) uploads: Requests,
    /// Snapshots and daily checks. They are always computed.
    #[serde(rename = "upkeep")]
    pub(crate) maintenance: Requests,
    pub(crate) stored_bytes: f64,
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Requests {
    pub(crate) write_requests: f64,
    pub(crate) read_requests: f64,
    pub(crate) sent_bytes: f64,
    pub(crate) received_bytes: f64,
}

impl Requests {
    /// Combines two sets of figures, field by field.
    pub(crate) fn zip(self, other: Requests, combine: fn(f64, f64) -> f64) -> Requests {
        Requests {
            write_requests: combine(self.write_requests, other.write_requests),
            read_requests: combine(self.read_requests, other.read_requests),
            sent_bytes: combine(self.sent_bytes, other.sent_bytes),
            received_bytes: combine(self.received_bytes, other.received_bytes),
        }
    }
}

impl Month {
    pub(crate) fn new(cluster: &Cluster<'_>, sent: Vec<f64>, backup: Option<BackupMonth>) -> Month {
        Month {
            commits: cluster.work.commit_rate * MONTH_SECONDS,
            bytes_between_regions: sent.iter().sum(),
            bytes_within_regions: None,
            sent,
            backup,
        }
    }

    pub(crate) fn modelled(cluster: &Cluster<'_>) -> Month {
        let backup = cluster.backup.map(|(settings, _)| {
            let uploads = backup::uploads(&cluster.work, &settings);
            backup::month(&cluster.work, &settings, uploads)
        });
        Month::new(cluster, traffic::sent(cluster), backup)
    }

    /// Returns this month of the cluster `before`, as the model changes it for `after`. That has
    /// the same nodes, and may have more.
    pub(crate) fn changed(&self, before: &Cluster<'_>, after: &Cluster<'_>) -> Month {
        let (old, mut sent) = (traffic::sent(before), traffic::sent(after));
        for ((new, old), real) in sent.iter_mut().zip(old).zip(&self.sent) {
            *new = (real + *new - old).max(0.0);
        }
        let backup = match (self.backup, before.backup, after.backup) {
            (Some(real), Some((old, _)), Some((new, _))) if old != new => {
                let [from, to] = [old, new].map(|it| backup::uploads(&after.work, &it));
                let ratios = to.zip(from, |to, from| if from > 0.0 { to / from } else { 1.0 });
                let uploads = real.uploads.zip(ratios, |count, ratio| count * ratio);
                Some(BackupMonth {
                    maintenance: real.maintenance,
                    ..backup::month(&after.work, &new, uploads)
                })
            }
            _ => self.backup,
        };
        Month::new(after, sent, backup)
    }
}
