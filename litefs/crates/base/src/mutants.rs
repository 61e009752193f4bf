//! Rules that can be switched off in a running node, to see that the chaos suite notices.
//!
//! Only a build with the feature `mutants` has the switch: the environment variable
//! `LITEFS_MUTANTS`, names with commas between them. In every other build [`is_on`] is the constant
//! `false`. docs/internals/testing.md says what finds each, and how soon. One more mutant,
//! `SyncSkipped`, is defined in the crate `txlog`.

/// A rule that is not kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// The winner of an election asks no other node what it has (INV-ELECT-1).
    FenceSkipped,
    /// Records of an older epoch are accepted, and an epoch does not end with its lease
    /// (INV-ELECT-2).
    EpochIgnored,
    /// The proxy does not wait until this node has what its client saw.
    PositionIgnored,
    /// A replica applies rows without waiting for the files before them (INV-FILES-2).
    RowsOvertake,
}

/// Says whether a rule is switched off.
#[cfg(not(feature = "mutants"))]
pub const fn is_on(_: Mutant) -> bool {
    false
}

/// Says whether a rule is switched off.
#[cfg(feature = "mutants")]
pub fn is_on(mutant: Mutant) -> bool {
    static ON: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    let on = ON.get_or_init(|| std::env::var("LITEFS_MUTANTS").unwrap_or_default());
    on.split(',').any(|name| name == format!("{mutant:?}"))
}
