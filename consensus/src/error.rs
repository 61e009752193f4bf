use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::member::{Member, NodeId};
use crate::storage::Fault;

/// Why something was not done.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file could not be read or written.
    #[error("{what} {}", path.display())]
    Io {
        /// What was being done.
        what: &'static str,
        /// To which file or directory.
        path: PathBuf,
        /// What the disk said.
        #[source]
        source: io::Error,
    },
    /// A file of the raft directory is not what was written, so what this node promised is not known any more.
    #[error("{} at byte {offset}: {fault}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Where the fault is, in bytes.
        offset: u64,
        /// What is wrong.
        #[source]
        fault: Fault,
    },
    /// The directory is that of another node.
    #[error("{} belongs to node {have:016X}, not to node {want:016X}; each node needs a directory of its own", path.display())]
    OtherNode {
        /// The directory.
        path: PathBuf,
        /// Whose it is.
        have: NodeId,
        /// Who opened it.
        want: NodeId,
    },
    /// The node is a member of a cluster already.
    #[error("this node is a member of cluster {cluster_id:?} already")]
    AlreadyInitialized {
        /// Which one; empty if not known yet.
        cluster_id: String,
    },
    /// Only the leader can do this.
    #[error("node {node_id:016X} does not lead{}", match leader { Some((id, m)) => format!("; node {id:016X} at {} does", m.url), None => "; there is no leader now, try again".to_owned() })]
    NotLeader {
        /// This node.
        node_id: NodeId,
        /// Who leads as far as is known.
        leader: Option<(NodeId, Member)>,
    },
    /// No quorum answered, so it is not known whether this node still leads.
    #[error("no quorum of voters answered")]
    NoQuorum,
    /// The leader changed before it was known whether the change was committed.
    #[error("leadership was lost meanwhile: the outcome is unknown")]
    Unknown,
    /// The node is not a member.
    #[error("node {id:016X} is not a {role} of this cluster")]
    NotMember {
        /// The node.
        id: NodeId,
        /// What it would have to be.
        role: &'static str,
    },
    /// A member with the same URL is there under another id.
    #[error("{url} is node {id:016X} already; remove or replace it")]
    UrlInUse {
        /// The URL.
        url: String,
        /// Who has it.
        id: NodeId,
    },
    /// Another change of the members is not finished yet.
    #[error("another membership change is in progress; try again")]
    ChangeInProgress,
    /// A leader cannot take itself out; it has to hand over first.
    #[error("node {id:016X} leads and cannot be removed; transfer leadership first")]
    RemoveLeader {
        /// This node.
        id: NodeId,
    },
    /// A new member did not come up to date.
    #[error(
        "node {id:016X} did not get the raft log within {waited:?}; is it running and reachable at {url}?"
    )]
    NotCaughtUp {
        /// The node.
        id: NodeId,
        /// Where it should be.
        url: String,
        /// How long it was waited for.
        waited: Duration,
    },
    /// The other node did not take over.
    #[error("node {to:016X} did not take over within {waited:?}; an election follows")]
    TransferFailed {
        /// The node.
        to: NodeId,
        /// How long it was waited for.
        waited: Duration,
    },
    /// There is nobody to hand over to.
    #[error("this node is the only voter, so no other node can take over")]
    OnlyVoter,
    /// The node has been shut down, or stopped by an error it could not go on with.
    #[error("raft has stopped: {why}")]
    Stopped {
        /// The reason.
        why: String,
    },
    /// Raft refused for another reason.
    #[error("raft refused: {why}")]
    Refused {
        /// The reason.
        why: String,
    },
}
