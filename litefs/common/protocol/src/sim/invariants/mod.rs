//! The rules that must hold under all faults, one in each file.

mod bounded;
mod converge;
mod files_first;
mod handoff;
mod loans;
mod no_commit_lost;
mod no_silent_fork;
mod nothing_vanishes;
mod one_primary;
mod released_stays;

use super::world::World;

/// A rule, with what it has to remember.
pub(crate) trait Invariant {
    /// Looks at the world after each step; says what is wrong with it.
    fn check(&mut self, _world: &World) -> Result<(), String> {
        Ok(())
    }

    /// Looks at it once all has been well for a while.
    fn check_healed(&mut self, _world: &World) -> Result<(), String> {
        Ok(())
    }
}

/// Returns all rules. That a healed cluster opens writes in time is looked at by `chaos`, which
/// knows since when.
pub(crate) fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(one_primary::OnePrimary::default()),
        Box::new(no_commit_lost::NoCommitLost::default()),
        Box::new(released_stays::ReleasedStays::default()),
        Box::new(handoff::Handoff::default()),
        Box::new(bounded::Bounded::default()),
        Box::new(no_silent_fork::NoSilentFork::default()),
        Box::new(nothing_vanishes::NothingVanishes),
        Box::new(files_first::FilesFirst::default()),
        Box::new(loans::Loans),
        Box::new(converge::Converge),
    ]
}
