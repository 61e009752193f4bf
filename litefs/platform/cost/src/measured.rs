//! Scales the counters of a running cluster to a month.
//!
//! A node counts the connections that it has accepted, in both directions. So each byte is counted
//! once, also that of a follower, which no other node can ask.

use std::net::IpAddr;
use std::time::Duration;

use crate::cluster::{Backup, Choices, Cluster, Durability, Node, Role, Work};
use crate::month::{Month, Requests};
use crate::report::duration;
use crate::usage::{Hours, Traffic, Usage};
use crate::{DAY_SECONDS, Error, MONTH_SECONDS, Prices, backup, traffic};

/// Two addresses are in different regions from this round trip on, unless both regions have names.
/// Replication has the same limit for a far replica.
const FAR_MICROS: u32 = 5000;
/// Platforms sell a volume as 1 GB whose file system has a little less than 1 GiB.
const VOLUME_UNIT: f64 = 1_073_741_824.0;
/// The new bytes of a commit, if no commit crosses regions. That of an insert with two indexes.
const USUAL_COMMIT_LEN: f64 = 400.0;

/// A node of a running cluster.
#[derive(Debug, Clone)]
pub struct Seen {
    /// Its name for people.
    pub name: String,
    /// Its `lease.region`. Empty if that is not known.
    pub region: String,
    /// What it does.
    pub role: Role,
    /// Its counters, if it has told them.
    pub usage: Option<Usage>,
    /// Its hours, if it sleeps now.
    pub asleep: Option<Hours>,
}

impl Seen {
    fn hours(&self) -> Option<Hours> {
        self.asleep.or_else(|| self.usage.as_ref()?.hours)
    }
}

pub(crate) struct Sample<'a> {
    nodes: &'a [Seen],
    /// The usage of the primary, or else of the first node that has told it.
    first: &'a Usage,
    /// The shortest time that a node has counted.
    pub(crate) seconds: f64,
    /// The bytes of a month that each node sends to other regions.
    sent: Vec<f64>,
    within_len: f64,
}

impl<'a> Sample<'a> {
    pub(crate) fn new(nodes: &'a [Seen]) -> Result<Sample<'a>, Error> {
        let usages = || nodes.iter().filter_map(|node| node.usage.as_ref());
        let mut sample = Sample {
            nodes,
            first: usages().next().ok_or(Error::NoUsage)?,
            seconds: usages().map(Usage::seconds).fold(f64::MAX, f64::min),
            sent: vec![0.0; nodes.len()],
            within_len: 0.0,
        };
        for (index, node) in nodes.iter().enumerate() {
            if let Some(usage) = &node.usage {
                (usage.traffic.iter()).for_each(|traffic| sample.add(index, usage, traffic));
            }
        }
        Ok(sample)
    }

    fn usages(&self) -> impl Iterator<Item = &'a Usage> {
        self.nodes.iter().filter_map(|node| node.usage.as_ref())
    }

    /// Returns the index of the node that has this address.
    fn node_at(&self, address: IpAddr) -> Option<usize> {
        let has = |usage: &Usage| usage.traffic.iter().any(|it| it.local == address);
        let found = (self.nodes.iter()).position(|node| node.usage.as_ref().is_some_and(has));
        found.filter(|_| !address.is_loopback() && !address.is_unspecified())
    }

    fn add(&mut self, index: usize, usage: &Usage, traffic: &Traffic) {
        let other = self.node_at(traffic.remote);
        let regions = [Some(index), other].map(|it| it.map_or("", |it| &self.nodes[it].region));
        let is_far = match regions.contains(&"") {
            true => (FAR_MICROS..u32::MAX).contains(&traffic.round_trip_micros),
            false => !regions[0].eq_ignore_ascii_case(regions[1]),
        };
        let (sent, received) = (
            usage.monthly(traffic.sent_bytes),
            usage.monthly(traffic.received_bytes),
        );
        if is_far {
            self.sent[index] += sent;
            // The bytes of an unknown sender get the price of the receiver's region.
            self.sent[other.unwrap_or(index)] += received;
        } else {
            self.within_len += sent + received;
        }
    }

    /// Says what makes this sample uncertain.
    pub(crate) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.seconds < DAY_SECONDS {
            notes.push(format!(
                "{} is too short a sample for a month. It lacks the busy and the quiet hours of a \
                 day, and the copy to a new node weighs too much.",
                duration(self.seconds)
            ));
        }
        if self
            .usages()
            .any(|usage| usage.seconds() > 1.5 * self.seconds + 60.0)
        {
            notes.push(
                "A node has counted for less time than others. If the primary has changed, traffic \
                 may be missing or count twice: measure with --window."
                    .to_owned(),
            );
        }
        let silent = |is_follower: bool| {
            let nodes = self.nodes.iter().enumerate().filter(|(index, node)| {
                node.usage.is_none()
                    && node.asleep.is_none()
                    && (*index > 0 && node.role == Role::Follower) == is_follower
            });
            Some(Vec::from_iter(nodes.map(|(_, node)| node.name.as_str())).join(", "))
                .filter(|names| !names.is_empty())
        };
        notes.extend(silent(false).map(|names| {
            format!("The traffic is too low, because these nodes do not respond: {names}.")
        }));
        notes.extend(silent(true).map(|names| {
            format!(
                "These followers were not asked, so their machines count like the primary's: \
                 {names}. Their traffic is counted."
            )
        }));
        let sleepers = self.nodes.iter().filter_map(|node| {
            let share = node.hours().filter(|it| it.asleep_ms > 0)?.awake_share();
            Some(format!("{} {:.1}", node.name, share * 24.0))
        });
        let hours = Some(Vec::from_iter(sleepers).join(", ")).filter(|it| !it.is_empty());
        notes.extend(hours.map(|hours| {
            format!(
                "Nodes that sleep count with the hours of a day that they have run: {hours}. One \
                 that sleeps now counts like the primary's machine."
            )
        }));
        notes
    }

    pub(crate) fn cluster<'p>(
        &self,
        durability: Durability,
        choices: &Choices,
        prices: &'p Prices,
        notes: &mut Vec<String>,
    ) -> Result<Cluster<'p>, Error> {
        let store = prices.store(choices.store.as_deref())?;
        let backup = self
            .usages()
            .find_map(|usage| usage.backup)
            .map(|usage| Backup {
                interval: Duration::from_millis(usage.interval_ms),
                retention: usage.retention_ms.map(Duration::from_millis),
            });
        match (backup, &choices.store) {
            (Some(_), None) => notes.push(format!(
                "The backup has the prices of {}. Name another store with --backup.",
                store.name
            )),
            (None, Some(_)) => notes.push("This cluster makes no backup to a bucket.".to_owned()),
            _ => {}
        }
        let commits: f64 = self.usages().map(|it| it.monthly(it.commit_count)).sum();
        let busiest = self
            .usages()
            .max_by_key(|it| it.written_count)
            .unwrap_or(self.first);
        let mut cluster = Cluster {
            nodes: self.priced_nodes(choices, prices, notes)?,
            is_spread: self.sent.iter().any(|len| *len > 0.0),
            durability,
            work: Work {
                commit_rate: commits / MONTH_SECONDS,
                commit_len: USUAL_COMMIT_LEN,
                database_len: self.first.database_bytes as f64,
                written_count: busiest.written_count as f64,
                written_len: busiest.written_bytes as f64,
            },
            backup: backup.map(|backup| (backup, store)),
        };
        if let Some(len) = traffic::commit_len_for(&cluster, self.sent.iter().sum()) {
            cluster.work.commit_len = len;
        }
        Ok(cluster)
    }

    fn priced_nodes<'p>(
        &self,
        choices: &Choices,
        prices: &'p Prices,
        notes: &mut Vec<String>,
    ) -> Result<Vec<Node<'p>>, Error> {
        let chosen = choices
            .machine
            .as_deref()
            .map(|name| prices.machine(Some(name)));
        let (chosen, mut is_too_large) = (chosen.transpose()?, false);
        let nodes = self.nodes.iter().map(|seen| {
            let usage = seen.usage.as_ref().unwrap_or(self.first);
            let fitting =
                chosen.map_or_else(|| prices.fitting(usage.cpu_count, usage.memory_bytes), Ok);
            is_too_large |= fitting.is_err();
            let volume_gb = (usage.volume_bytes as f64 / VOLUME_UNIT).ceil();
            Node {
                region: seen.region.to_lowercase(),
                role: seen.role,
                machine: fitting.unwrap_or_else(|dearest| dearest),
                volume_gb: choices.volume_gb.unwrap_or(volume_gb),
                awake: seen.hours().map_or(1.0, Hours::awake_share),
                is_alone: false,
            }
        });
        let nodes = nodes.collect();
        if is_too_large {
            notes.push(
                "A machine is larger than any in the prices, and counts as the dearest. Choose one \
                 with --machine."
                    .to_owned(),
            );
        }
        Ok(nodes)
    }

    pub(crate) fn month(&self, cluster: &Cluster<'_>) -> Month {
        let counted = self.usages().filter_map(|usage| {
            usage.backup.map(|backup| Requests {
                write_requests: usage.monthly(backup.write_count),
                read_requests: usage.monthly(backup.read_count),
                sent_bytes: usage.monthly(backup.sent_bytes),
                received_bytes: usage.monthly(backup.received_bytes),
            })
        });
        let counted = counted.fold(Requests::default(), |sum, it| sum.zip(it, |a, b| a + b));
        let backup = cluster.backup.map(|(settings, _)| {
            let mut month = backup::month(&cluster.work, &settings, counted);
            if self.seconds >= DAY_SECONDS {
                // The counters have the checks and the snapshots of so long a time.
                month.maintenance = Requests::default();
            }
            month
        });
        Month {
            bytes_within_regions: Some(self.within_len),
            ..Month::new(cluster, self.sent.clone(), backup)
        }
    }
}
