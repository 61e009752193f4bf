//! Guarantees of a small machine: the kernel kills no process for memory, and the primary keeps its
//! role while programs use up the quota of CPU.
//!
//! This checker reads the kernel's counters and the nodes' logs. Clients cannot tell a role that was
//! lost for a moment from a busy database.

use super::{Anomaly, Evidence, PROOF, anomaly};

/// The counters of a machine's control group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Processes that the kernel killed for memory.
    pub kill_count: u64,
    /// The largest sample of anonymous memory, for the daemon and its programs together.
    pub most_anonymous_bytes: u64,
    /// Periods of the quota in which the machine ran.
    pub period_count: u64,
    /// Periods in which it used up the quota.
    pub throttled_count: u64,
}

/// The observations of a run on small machines.
#[derive(Debug, Clone, Default)]
pub struct Small {
    /// Each machine's host, and its counters.
    pub usages: Vec<(usize, Usage)>,
    /// Lines of the logs that tell of a role won or lost, before the clients began.
    pub first_roles: Vec<String>,
    /// Such lines from then on.
    pub later_roles: Vec<String>,
    /// No fault of the run may move the role.
    pub must_keep_role: bool,
}

/// Checks runs on small machines.
#[must_use]
pub fn small(evidence: &Evidence) -> Vec<Anomaly> {
    let Some(small) = &evidence.faults.small else {
        return Vec::new();
    };
    let mut all = Vec::new();
    for (host, Usage { kill_count, .. }) in &small.usages {
        if *kill_count > 0 {
            let text = format!("the kernel killed {kill_count} processes of n{host} for memory");
            all.push(anomaly("memory", "", text));
        }
    }
    if small.first_roles.is_empty() {
        let text = "no log names the first primary, so none would name a later one";
        all.push(anomaly(PROOF, "", text));
    }
    let changes = small.later_roles.iter().filter(|_| small.must_keep_role);
    all.extend(changes.map(|line| anomaly("role stays", "", line)));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(change: impl FnOnce(&mut Small)) -> Vec<&'static str> {
        let mut run = Small {
            usages: vec![(0, Usage::default())],
            first_roles: vec!["n0: this node is the primary".into()],
            later_roles: Vec::new(),
            must_keep_role: true,
        };
        change(&mut run);
        let mut evidence = Evidence::default();
        evidence.faults.small = Some(run);
        small(&evidence).iter().map(|a| a.guarantee).collect()
    }

    #[test]
    fn a_kill_for_memory_is_found() {
        assert!(found(|_| ()).is_empty());
        assert_eq!(found(|run| run.usages[0].1.kill_count = 1), ["memory"]);
    }

    #[test]
    fn a_lost_role_is_found_unless_a_fault_may_move_it() {
        let lose = |run: &mut Small| run.later_roles.push("n0: no longer the primary".into());
        assert_eq!(found(lose), ["role stays"]);
        let after_a_kill = |run: &mut Small| {
            lose(run);
            run.must_keep_role = false;
        };
        assert!(found(after_a_kill).is_empty());
    }

    #[test]
    fn logs_that_never_name_a_primary_are_no_proof() {
        assert_eq!(found(|run| run.first_roles.clear()), [PROOF]);
    }
}
