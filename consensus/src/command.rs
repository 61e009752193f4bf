//! What the cluster agrees on besides its members, and how it is changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub use litefs_types::Durability;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::member::{Member, NodeId};

/// The region in which the leader is at home, and the requests that may move it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Home {
    /// Empty if there is no home.
    pub region: String,
    /// The setting with which it began.
    pub configured: String,
    /// When the present period began, in milliseconds since 1970.
    pub since_ms: i64,
    /// The requests of that period, and the writes among them, by region.
    pub demand: BTreeMap<String, (u64, u64)>,
    /// The same for the period before.
    pub former_demand: BTreeMap<String, (u64, u64)>,
}

impl Home {
    /// Returns whether the cluster has no home.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.region.is_empty()
    }
}

/// A change of the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Command {
    /// Names the cluster; the first one wins, later ones do nothing.
    SetClusterId(String),
    /// Sets how durable commits are.
    SetDurability {
        /// The database; without one, the default of the cluster.
        db: Option<String>,
        /// `None` takes the setting away: a database follows the cluster, the cluster is `Async`.
        value: Option<Durability>,
    },
    /// Names the region whose voters are to lead; empty: none is preferred.
    SetPreferredRegion(String),
    /// Marks a node as removed by an operator, or takes the mark away.
    SetRemoved {
        /// The node.
        node: NodeId,
        /// Whether it has the mark.
        is_removed: bool,
    },
    /// Notes that a member is about to be dropped without an operator, so that it may return.
    SetDeparted(NodeId, Member),
    /// Shuts nodes out for good: the cluster goes on without their votes.
    Expel(BTreeSet<NodeId>),
    /// Names the cluster that this one was recovered from; empty: there is none, or it no longer
    /// matters.
    SetOrigin(String),
    /// Replaces the primary's home.
    SetHome(Home),
    /// Replaces the releases of the user's application, unless the state has this revision or a
    /// later one. Their form is the caller's.
    SetReleases(u64, Value),
    /// Notes the durability that the voters' files ask for. It changes no setting, so an older
    /// version may do it late.
    NoteFileDurability(Durability),
}

/// How many departed members are remembered. An older one counts as removed.
const MAX_DEPARTED: usize = 100;

/// The replicated state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    /// Tells this cluster from others; empty until it is initialized.
    pub cluster_id: String,
    /// What databases without a setting of their own have.
    pub durability: Durability,
    /// Whether a command has set `durability` to `async`, which is also the default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_async_chosen: bool,
    /// The durability that the voters' files asked for last. Version 0.6.0 noted none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_durability: Option<Durability>,
    /// Settings of single databases.
    pub databases: BTreeMap<String, Durability>,
    /// The region whose voters are to lead, if one is preferred.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub preferred_region: String,
    /// Nodes that an operator has removed, or has begun to remove.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub removed: BTreeSet<NodeId>,
    /// Former members that left or fell silent, oldest first. They may have returned since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub departed: Vec<(NodeId, Member)>,
    /// Nodes that a [`Reform`](crate::Reform) has shut out.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub expelled: BTreeSet<NodeId>,
    /// The cluster that this one was recovered from, for as long as that matters.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub origin: String,
    /// Where the leader belongs, unless a region or a priority is preferred.
    #[serde(default, skip_serializing_if = "Home::is_none")]
    pub home: Home,
    /// The revision and the value of the last `SetReleases` that took effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub releases: Option<(u64, Value)>,
    /// Commands of a later version, oldest first. They are kept as they came, and done by the first
    /// version that knows them, so that all nodes end with the same state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unknown: Vec<Proposal>,
}

impl ClusterState {
    /// Returns how durable commits of a database are.
    #[must_use]
    pub fn durability_of(&self, db: &str) -> Durability {
        self.databases.get(db).copied().unwrap_or(self.durability)
    }

    /// Returns the cluster's durability once all voters' files ask for `file`.
    ///
    /// An operator's command holds until the files change. Without a note of the files, each value
    /// counts as chosen but the `async` that no command has set.
    #[must_use]
    pub fn durability_with_file(&self, file: Durability) -> Durability {
        let is_chosen = match self.file_durability {
            Some(noted) => noted == file,
            None => self.durability != Durability::Async || self.is_async_chosen,
        };
        if is_chosen { self.durability } else { file }
    }

    /// Returns how much a member is wanted as leader: by the preferred region, by its priority, and
    /// by the home.
    #[must_use]
    pub fn preference(&self, member: &Member) -> (bool, u32, bool) {
        let is_in = |region: &str| !region.is_empty() && member.region.eq_ignore_ascii_case(region);
        (
            is_in(&self.preferred_region),
            member.priority,
            is_in(&self.home.region),
        )
    }

    /// Says whether a former member may join again without an operator.
    #[must_use]
    pub fn may_return(&self, node: NodeId) -> bool {
        self.departed.iter().any(|(id, _)| *id == node) && !self.is_shut_out(node)
    }

    /// Says whether an operator has removed or expelled a node.
    #[must_use]
    pub fn is_shut_out(&self, node: NodeId) -> bool {
        self.removed.contains(&node) || self.expelled.contains(&node)
    }

    /// Does a command; one that is unknown is put aside.
    pub(crate) fn apply(&mut self, proposal: Proposal) -> Outcome {
        let outcome = proposal.check();
        match proposal.decode() {
            Some(command) => self.run(command),
            None => self.unknown.push(proposal),
        }
        outcome
    }

    /// Does what an earlier version put aside and this one knows.
    pub(crate) fn retry_unknown(&mut self) {
        for proposal in std::mem::take(&mut self.unknown) {
            self.apply(proposal);
        }
    }

    fn run(&mut self, command: Command) {
        match command {
            Command::SetClusterId(id) if self.cluster_id.is_empty() => self.cluster_id = id,
            Command::SetClusterId(_) => {}
            Command::SetDurability { db: None, value } => {
                self.durability = value.unwrap_or_default();
                self.is_async_chosen = value == Some(Durability::Async);
            }
            Command::SetDurability {
                db: Some(db),
                value: Some(value),
            } => {
                self.databases.insert(db, value);
            }
            Command::SetDurability {
                db: Some(db),
                value: None,
            } => {
                self.databases.remove(&db);
            }
            Command::SetPreferredRegion(region) => self.preferred_region = region,
            Command::SetRemoved { node, is_removed } => {
                match is_removed {
                    true => self.removed.insert(node),
                    false => self.removed.remove(&node),
                };
            }
            Command::SetDeparted(node, member) => {
                self.departed.retain(|(id, _)| *id != node);
                self.departed.push((node, member));
                let excess = self.departed.len().saturating_sub(MAX_DEPARTED);
                self.departed.drain(..excess);
            }
            Command::Expel(nodes) => self.expelled.extend(nodes),
            Command::SetOrigin(cluster) => self.origin = cluster,
            Command::SetHome(home) => self.home = home,
            Command::NoteFileDurability(value) => self.file_durability = Some(value),
            Command::SetReleases(revision, value) => {
                if self.releases.as_ref().is_none_or(|it| it.0 < revision) {
                    self.releases = Some((revision, value));
                }
            }
        }
    }
}

/// Newest version of commands that is known here; grows when one is added or changes its meaning.
pub(crate) const COMMAND_VERSION: u32 = 9;

/// A command as it is in the log: any version can carry it, also one that does not know it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal {
    pub(crate) version: u32,
    pub(crate) command: Value,
}

impl Proposal {
    pub(crate) fn new(command: &Command) -> Result<Proposal, serde_json::Error> {
        Ok(Proposal {
            // Older nodes must go on doing the commands that they know.
            version: match command {
                Command::NoteFileDurability(_) => 9,
                Command::SetReleases(..) => 8,
                Command::SetHome(_) => 7,
                Command::SetOrigin(_) => 6,
                Command::SetDurability {
                    value: Some(Durability::Gated),
                    ..
                } => 5,
                Command::SetDeparted(..) | Command::Expel(_) => 4,
                Command::SetRemoved { .. } => 3,
                _ => 2,
            },
            command: serde_json::to_value(command)?,
        })
    }

    fn decode(&self) -> Option<Command> {
        if self.version > COMMAND_VERSION {
            return None;
        }
        serde_json::from_value(self.command.clone()).ok()
    }

    fn check(&self) -> Outcome {
        match self.decode() {
            Some(_) => Outcome::Done,
            None => Outcome::Unknown {
                version: self.version,
            },
        }
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{} {}", self.version, self.command)
    }
}

/// What became of an entry of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Done,
    Unknown { version: u32 },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(state: &mut ClusterState, command: &Command) -> Outcome {
        state.apply(Proposal::new(command).unwrap())
    }

    #[test]
    fn the_first_cluster_id_wins_and_databases_override() {
        let mut state = ClusterState::default();
        apply(&mut state, &Command::SetClusterId("a".into()));
        apply(&mut state, &Command::SetClusterId("b".into()));
        assert_eq!(state.cluster_id, "a");

        let bounded = Durability::Bounded {
            ms: 500,
            transactions: 10,
        };
        let set = |db: Option<&str>, value| Command::SetDurability {
            db: db.map(str::to_owned),
            value,
        };
        apply(&mut state, &set(None, Some(Durability::Quorum)));
        apply(&mut state, &set(Some("x.db"), Some(bounded)));
        assert_eq!(state.durability_of("x.db"), bounded);
        assert_eq!(state.durability_of("y.db"), Durability::Quorum);
        apply(&mut state, &set(Some("x.db"), None));
        apply(&mut state, &set(None, None));
        assert_eq!(state.durability_of("x.db"), Durability::Async);
    }

    #[test]
    fn state_and_commands_of_version_2_keep_their_form() {
        let old = r#"{"cluster_id":"a","durability":"async","databases":{}}"#;
        let state: ClusterState = serde_json::from_str(old).unwrap();
        assert_eq!(serde_json::to_string(&state).unwrap(), old);
        let command = Command::SetPreferredRegion("fra".into());
        assert_eq!(Proposal::new(&command).unwrap().version, 2);
    }

    #[test]
    fn a_changed_file_counts_and_an_unchanged_one_undoes_no_command() {
        use Durability::{Async, Gated, Quorum};
        for (noted, commanded, file, expected) in [
            (None, None, Gated, Gated),
            (None, None, Async, Async),
            (None, Some(Async), Gated, Async),
            (None, Some(Gated), Async, Gated),
            (Some(Gated), Some(Async), Gated, Async),
            (Some(Gated), Some(Async), Quorum, Quorum),
            (Some(Gated), Some(Gated), Async, Async),
        ] {
            let mut state = ClusterState::default();
            let (db, value) = (None, commanded);
            apply(&mut state, &Command::SetDurability { db, value });
            if let Some(noted) = noted {
                apply(&mut state, &Command::NoteFileDurability(noted));
            }
            let found = state.durability_with_file(file);
            assert_eq!(found, expected, "{noted:?} {commanded:?} {file:?}");
        }
    }

    #[test]
    fn a_departed_member_may_return_until_it_is_removed_or_forgotten() {
        let mut state = ClusterState::default();
        for node in (0..=100).chain([1]) {
            apply(&mut state, &Command::SetDeparted(node, Member::default()));
        }
        let (node, is_removed) = (2, true);
        apply(&mut state, &Command::SetRemoved { node, is_removed });
        apply(&mut state, &Command::Expel([3].into()));
        let may_return = [0, 1, 2, 3, 4].map(|node| state.may_return(node));
        assert_eq!(may_return, [false, true, false, false, true]);
    }

    #[test]
    fn the_preferred_region_comes_before_the_priority() {
        let member = |region: &str, priority| Member {
            region: region.into(),
            priority,
            ..Member::default()
        };
        let mut state = ClusterState::default();
        let (near, far) = (member("fra", 1), member("", 2));
        assert!(state.preference(&near) < state.preference(&far));
        apply(&mut state, &Command::SetPreferredRegion("fra".into()));
        assert!(state.preference(&near) > state.preference(&far));
        assert!(state.preference(&near) < state.preference(&member("fra", 2)));
        apply(&mut state, &Command::SetPreferredRegion(String::new()));
        assert!(state.preference(&near) < state.preference(&far));
    }

    #[test]
    fn a_command_of_a_later_version_is_kept_until_it_is_known() {
        let mut state = ClusterState::default();
        let known = serde_json::to_value(Command::SetClusterId("a".into())).unwrap();
        let later = Proposal {
            version: COMMAND_VERSION + 1,
            command: known.clone(),
        };
        let strange = Proposal {
            version: COMMAND_VERSION,
            command: serde_json::json!({ "grow_wings": 2 }),
        };
        assert_eq!(state.apply(later), Outcome::Unknown { version: 10 });
        assert_eq!(
            state.apply(strange.clone()),
            Outcome::Unknown { version: 9 }
        );
        assert_eq!((state.cluster_id.as_str(), state.unknown.len()), ("", 2));

        let text = serde_json::to_string(&state).unwrap();
        let mut state: ClusterState = serde_json::from_str(&text).unwrap();
        state.unknown[0].version = COMMAND_VERSION; // as if this program were upgraded
        state.retry_unknown();
        assert_eq!(state.cluster_id, "a");
        assert_eq!(state.unknown, [strange]);
    }

    #[test]
    fn a_state_of_version_6_gets_the_home_that_it_had_put_aside() {
        let old = r#"{"cluster_id":"a","durability":"gated","databases":{},"origin":"b",
            "unknown":[{"version":7,"command":{"set_home":{"region":"lhr"}}}]}"#;
        let mut state: ClusterState = serde_json::from_str(old).unwrap();
        assert!(state.home.is_none());
        state.retry_unknown();
        assert_eq!((&*state.origin, &*state.home.region), ("b", "lhr"));
    }
}
