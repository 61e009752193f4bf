//! The phases of a node. Each has a `start` that needs the earlier phases, and a `stop`.

mod claimed;
mod joined;
mod mounted;
mod opened;
mod serving;

pub(super) use claimed::Claimed;
pub(super) use joined::Joined;
pub(super) use mounted::Mounted;
pub(super) use opened::Opened;
pub(super) use serving::{Listeners, Serving};
