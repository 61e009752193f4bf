//! Lets a test switch a rule off, to check that the fault is detected. See `decide::sim::mutants`.

/// Says whether a test has put this fault in; `false` in every other build.
#[cfg(test)]
macro_rules! mutated {
    ($fault:ident) => {
        $crate::sim::mutants::is_on($crate::sim::mutants::Mutant::$fault)
    };
}

/// Says whether a test has put this fault in; `false` in every other build.
#[cfg(not(test))]
macro_rules! mutated {
    ($fault:ident) => {
        false
    };
}

pub(crate) use mutated;
