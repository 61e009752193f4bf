//! Guarantee: a migration takes effect once if its release serves, and not at all otherwise. No
//! program meets another schema than its own. Without another fault, a deploy fails no request.
//!
//! `durable`, `site` and `uploads` report the rows and files that a deploy has lost.

use serde::Serialize;

use super::{Anomaly, Evidence, Uploads, Visit, anomaly};

/// The deploy of one release.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Rollout {
    /// The release's number.
    pub no: u32,
    /// It changes the schema.
    pub has_migration: bool,
    /// Its migration or its server fails.
    pub is_bad: bool,
    /// Its first machine became healthy.
    pub has_served: bool,
    /// The suite injected a fault meanwhile.
    pub had_fault: bool,
}

/// The deploys of a run.
#[derive(Debug, Default, Serialize)]
pub struct Deploys {
    /// All that have served or failed.
    pub rollouts: Vec<Rollout>,
    /// The programs that met another schema than their own.
    pub mismatches: Vec<String>,
}

/// Returns the start of the name of the picture that each run of a release's migration adds.
#[must_use]
pub fn migration_prefix(release_no: u32) -> String {
    format!("migration-{release_no}-")
}

/// Checks the deploys, if the run has any.
#[must_use]
pub fn deploys(evidence: &Evidence) -> Vec<Anomaly> {
    let receipts = &evidence.watched.receipts;
    let faults =
        (receipts.site.iter()).flat_map(|it| it.deploys.faults(&it.cluster.all, &receipts.uploads));
    faults.map(|text| anomaly("deploys", "", text)).collect()
}

/// A restart ends sessions in memory and open sockets, on one machine too.
fn is_ended_by_restart(visit: &Visit, error: &str) -> bool {
    match visit.kind {
        "cart" => error.ends_with("401 the session is unknown"),
        "chat" => visit.request_count == 2,
        _ => false,
    }
}

impl Deploys {
    /// Says how many releases were deployed, if any.
    #[must_use]
    pub fn summary(&self) -> Option<String> {
        let count = |is: fn(&&Rollout) -> bool| self.rollouts.iter().filter(is).count();
        (!self.rollouts.is_empty()).then(|| {
            format!(
                "deploys: {} served, {} of them with a migration; {} failed, {} of them bad",
                count(|it| it.has_served),
                count(|it| it.has_served && it.has_migration),
                count(|it| !it.has_served),
                count(|it| !it.has_served && it.is_bad),
            )
        })
    }

    fn faults(&self, visits: &[Visit], uploads: &Uploads) -> Vec<String> {
        let mut all = self.mismatches.clone();
        all.extend(self.rollouts.iter().flat_map(|it| it.faults(uploads)));
        if !self.rollouts.is_empty() && self.rollouts.iter().all(|it| !it.had_fault) {
            all.extend(visits.iter().filter_map(|visit| {
                let error = visit
                    .error
                    .as_ref()
                    .filter(|it| !is_ended_by_restart(visit, it))?;
                let Visit {
                    kind, id, begin, ..
                } = visit;
                Some(format!(
                    "{kind} {id} at {begin} failed in a deploy: {error}"
                ))
            }));
        }
        all
    }
}

impl Rollout {
    fn faults(&self, uploads: &Uploads) -> Vec<String> {
        let (no, mut all) = (self.no, Vec::new());
        match (self.is_bad, self.has_served) {
            (true, true) => all.push(format!("the bad release {no} passed its health check")),
            (false, false) if !self.had_fault => all.push(format!("the good release {no} failed")),
            _ => {}
        }
        let (prefix, wanted) = (
            migration_prefix(no),
            usize::from(self.has_migration && self.has_served),
        );
        for (place, pictures) in &uploads.finals {
            let own = || pictures.iter().filter(|it| it.0.starts_with(&prefix));
            let row_count = own().filter(|it| it.1.row.is_some()).count();
            let file_count = own().filter(|it| it.1.file.is_some()).count();
            let is_changed = own().any(|it| it.1.row != it.1.file);
            if (row_count, file_count) != (wanted, wanted) || is_changed {
                all.push(format!(
                    "the migration of release {no} must take effect {wanted} times, and {place} has {:?}",
                    Vec::from_iter(own())
                ));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Picture;

    const GOOD: Rollout = Rollout {
        no: 2,
        has_migration: true,
        is_bad: false,
        has_served: true,
        had_fault: false,
    };
    const BAD: Rollout = Rollout {
        is_bad: true,
        has_served: false,
        ..GOOD
    };
    /// Whether a run of the migration has left its row, and its file.
    const WHOLE: [bool; 2] = [true; 2];

    fn is_right(rollout: Rollout, runs: &[[bool; 2]], visits: &[Visit]) -> bool {
        let pictures = runs.iter().enumerate().map(|(index, run)| {
            let [row, file] = run.map(|is_there| is_there.then(String::new));
            (
                format!("{}{index}", migration_prefix(2)),
                Picture { row, file },
            )
        });
        let uploads = Uploads {
            finals: [("n0".into(), pictures.collect())].into(),
            ..Uploads::default()
        };
        let deploys = Deploys {
            rollouts: vec![rollout],
            ..Deploys::default()
        };
        deploys.faults(visits, &uploads).is_empty()
    }

    #[test]
    fn a_migration_takes_effect_once_and_leaves_nothing_after_a_failure() {
        for (runs, wanted) in [
            (&[][..], [false, true]),
            (&[WHOLE], [true, false]),
            (&[WHOLE, WHOLE], [false; 2]),
            (&[[true, false]], [false; 2]),
            (&[[false, true]], [false; 2]),
        ] {
            assert_eq!(
                [GOOD, BAD].map(|it| is_right(it, runs, &[])),
                wanted,
                "{runs:?}"
            );
        }
    }

    #[test]
    fn a_bad_release_never_serves_and_only_a_fault_fails_a_good_one() {
        for had_fault in [false, true] {
            assert!(!is_right(
                Rollout {
                    is_bad: true,
                    had_fault,
                    ..GOOD
                },
                &[WHOLE],
                &[]
            ));
            assert_eq!(
                is_right(
                    Rollout {
                        is_bad: false,
                        had_fault,
                        ..BAD
                    },
                    &[],
                    &[]
                ),
                had_fault
            );
        }
    }

    #[test]
    fn a_deploy_may_end_sessions_and_sockets_but_fails_no_request() {
        for (kind, request_count, error, is_excused) in [
            ("note", 0, "503", false),
            ("cart", 1, "502", false),
            ("cart", 1, "401 the session is unknown", true),
            ("chat", 1, "502", false),
            ("chat", 2, "no message came", true),
        ] {
            let visits = [Visit {
                kind,
                request_count,
                error: Some(error.into()),
                ..Visit::default()
            }];
            assert_eq!(is_right(BAD, &[], &visits), is_excused, "{kind} {error}");
            assert!(is_right(
                Rollout {
                    had_fault: true,
                    ..BAD
                },
                &[],
                &visits
            ));
        }
    }

    #[test]
    fn old_code_that_met_a_newer_schema_is_reported() {
        let deploys = Deploys {
            mismatches: vec!["met 2".into()],
            ..Deploys::default()
        };
        assert_eq!(deploys.faults(&[], &Uploads::default()), ["met 2"]);
    }
}
