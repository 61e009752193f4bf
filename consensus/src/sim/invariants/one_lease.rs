//! At no moment two nodes hold a lease, each by its own clock, also nodes that are stopped.
//!
//! The one exception is the rest of a lease on a machine that its host has paused.

use super::Invariant;
use crate::sim::world::World;

pub(super) struct OneLease;

impl Invariant for OneLease {
    fn check(&mut self, world: &World, _: &[String]) -> Result<(), String> {
        let mut holders = world.holders();
        holders.retain(|(id, lease)| !world.is_excused(*id, *lease));
        match holders.len() {
            0 | 1 => Ok(()),
            _ => Err(format!("more than one lease: {holders:?}")),
        }
    }
}
