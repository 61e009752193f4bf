//! Switches rules off on purpose, to show that the tests notice. Such a fault is a *mutant*.
//!
//! A crate lists its mutants with [`mutants!`], and has that enum at its root in tests.
//!
//! | build | [`mutated!`] is true for |
//! |---|---|
//! | the crate's own tests | the mutants that this thread has [`set`] |
//! | with the feature `mutants`, for the chaos suite | the names in `LITEFS_MUTANTS=A,B` |
//! | any other | none: it is a constant |

use std::cell::RefCell;
use std::sync::LazyLock;

/// Whether this build reads `LITEFS_MUTANTS`.
pub const HAS_SWITCH: bool = cfg!(feature = "mutants");

thread_local! {
    static ON: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) };
}

/// The mutants of one crate.
pub trait Listed: Copy + 'static {
    /// Each mutant, in the order of the list.
    const ALL: &'static [Self];

    /// Returns the name of the variant.
    fn name(self) -> &'static str;
}

/// Declares the enum `Mutant` with these variants.
#[macro_export]
macro_rules! mutants {
    ($($(#[$doc:meta])* $name:ident,)+) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Mutant {
            $($(#[$doc])* $name,)+
        }

        impl $crate::Listed for Mutant {
            const ALL: &'static [Self] = &[$(Self::$name),+];

            fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)+
                }
            }
        }
    };
}

/// Says whether a mutant of the calling crate is on.
#[macro_export]
#[allow(clippy::crate_in_macro_def, reason = "each crate has its own list")]
macro_rules! mutated {
    ($name:ident) => {
        match () {
            #[cfg(test)]
            () => $crate::is_on(crate::Mutant::$name),
            #[cfg(not(test))]
            () => $crate::HAS_SWITCH && $crate::is_named(stringify!($name)),
        }
    };
}

/// Replaces the mutants of this thread. A simulation runs all its nodes on one thread.
pub fn set(mutants: &[impl Listed]) {
    ON.set(mutants.iter().map(|mutant| mutant.name()).collect());
}

/// Makes this thread keep all rules again.
pub fn clear() {
    ON.set(Vec::new());
}

/// Says whether this thread has [`set`] a mutant.
pub fn is_on(mutant: impl Listed) -> bool {
    ON.with_borrow(|on| !on.is_empty() && on.contains(&mutant.name()))
}

/// Says whether `LITEFS_MUTANTS` has a name.
pub fn is_named(name: &str) -> bool {
    static NAMES: LazyLock<String> =
        LazyLock::new(|| std::env::var("LITEFS_MUTANTS").unwrap_or_default());
    NAMES.split(',').any(|it| it == name)
}

#[cfg(test)]
mutants! { First, Second, }

#[cfg(test)]
mod tests {
    use super::{Mutant, clear, set};

    #[test]
    fn a_mutant_is_on_only_in_its_thread_and_until_it_is_replaced() {
        let both = || [mutated!(First), mutated!(Second)];
        set(&[Mutant::First]);
        assert_eq!(both(), [true, false]);
        assert_eq!(std::thread::spawn(both).join().unwrap(), [false, false]);
        set(&[Mutant::Second]);
        assert_eq!(both(), [false, true]);
        clear();
        assert_eq!(both(), [false, false]);
    }
}
