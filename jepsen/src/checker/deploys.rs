//! Guarantee: a migration takes effect once if its release serves, and not at all otherwise. No
//! program meets another schema than its own. Without another fault, a deploy fails no request.
//!
//! A try whose server has written by itself is not undone. Its migration then stays, and the site
//! is down until the operator has deployed a fix or gone back.
//!
//! `durable`, `site`, `reminders` and `uploads` report the rows and files that a deploy has lost.

use serde::Serialize;

use super::excuses::{Excuse, Excuses, Kind};
use super::site::overtaken;
use super::{Anomaly, Evidence, Reminder, Uploads, Visit, anomaly};
use crate::history::Micros;

/// The deploy of one release.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Rollout {
    /// The release's number.
    pub no: u32,
    /// Its first machine.
    pub node: usize,
    /// When the balancer took that machine out.
    pub began: Micros,
    /// When the last machine was healthy, with this release or the former one.
    pub ended: Micros,
    /// It changes the schema.
    pub has_migration: bool,
    /// Its migration or its server fails.
    pub is_bad: bool,
    /// Its first machine became healthy.
    pub has_served: bool,
    /// The suite injected a fault meanwhile.
    pub had_fault: bool,
    /// How many tries litefs lists.
    pub try_count: usize,
    /// How often its migration has started.
    pub start_count: usize,
    /// How many of its tries litefs says that it has undone.
    pub undone_count: usize,
    /// How many of its tries litefs says that it could not undo.
    pub kept_count: usize,
    /// When a release served again, if a try that was not undone had stopped the site.
    pub repaired: Option<Micros>,
}

/// The deploys of a run.
#[derive(Debug, Default, Serialize)]
pub struct Deploys {
    /// All that have served or failed.
    pub rollouts: Vec<Rollout>,
    /// The programs that met another schema than their own.
    pub mismatches: Vec<String>,
    /// The release of each server that has written by itself, and when it first did.
    pub writers: Vec<(u32, Micros)>,
    /// The mails of the servers' own jobs.
    pub reminders: Vec<Reminder>,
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
fn is_ended_by_restart(visit: &Visit) -> bool {
    match visit.kind {
        "cart" => {
            (visit.error.as_ref()).is_some_and(|it| it.ends_with("401 the session is unknown"))
        }
        "chat" => visit.request_count == 2,
        _ => false,
    }
}

impl Deploys {
    /// Says how many releases were deployed, if any.
    #[must_use]
    pub fn summary(&self) -> Option<String> {
        let count = |is: fn(&&Rollout) -> bool| self.rollouts.iter().filter(is).count();
        let sum = |of: fn(&Rollout) -> usize| self.rollouts.iter().map(of).sum::<usize>();
        (!self.rollouts.is_empty()).then(|| {
            format!(
                "deploys: {} served, {} of them with a migration; {} failed, {} of them bad; \
                 {} tries undone, {} not undone; {} starts of migrations",
                count(|rollout| rollout.has_served),
                count(|rollout| rollout.has_served && rollout.has_migration),
                count(|rollout| !rollout.has_served),
                count(|rollout| !rollout.has_served && rollout.is_bad),
                sum(|rollout| rollout.undone_count),
                sum(|rollout| rollout.kept_count),
                sum(|rollout| rollout.start_count),
            )
        })
    }

    pub(super) fn had_fault(&self) -> bool {
        self.rollouts.iter().any(|rollout| rollout.had_fault)
    }

    /// Returns when each server of a release first wrote by itself.
    fn first_writes(&self, rollout: &Rollout) -> Vec<Micros> {
        let own = self.writers.iter().filter(|(no, _)| *no == rollout.no);
        own.map(|(_, at)| *at).collect()
    }

    /// Returns the excuses that a rollout has for a failed visit.
    fn excuses_of(&self, rollout: &Rollout, visit: &Visit) -> Vec<Excuse> {
        let is_meanwhile = visit.begin <= rollout.ended;
        let in_deploy = |is_meant: bool| (is_meant && is_meanwhile).then_some(rollout.began);
        let first_write = self.first_writes(rollout).into_iter().min();
        let outage = first_write.filter(|_| rollout.repaired.is_some_and(|at| visit.begin <= at));
        let faults = [
            (
                Kind::WriteInDeploy,
                in_deploy(is_barred_seldom_write(visit)),
            ),
            (Kind::SessionInDeploy, in_deploy(is_ended_by_restart(visit))),
            (Kind::RequestAfterKeptMigration, outage),
        ];
        let node = rollout.node;
        let excuse =
            |(kind, began): (_, Option<_>)| began.map(|began| Excuse { kind, began, node });
        faults.into_iter().filter_map(excuse).collect()
    }

    /// Returns the visits that failed without an excuse. With an added fault, any visit may fail.
    pub(super) fn unexcused<'a>(
        &self,
        visits: &'a [Visit],
        excuses: &mut Excuses,
    ) -> Vec<&'a Visit> {
        let overtaken = overtaken(visits, excuses);
        if self.rollouts.is_empty() || self.had_fault() {
            return Vec::new();
        }
        let failed = (visits.iter()).filter(|it| it.error.is_some() && !overtaken.contains(&it.id));
        let mut is_excused = |visit: &Visit| {
            let faults = (self.rollouts.iter()).flat_map(|rollout| self.excuses_of(rollout, visit));
            excuses.charge(faults, visit.end)
        };
        failed.filter(|visit| !is_excused(visit)).collect()
    }

    fn faults(&self, visits: &[Visit], uploads: &Uploads) -> Vec<String> {
        let mut all = self.mismatches.clone();
        for rollout in &self.rollouts {
            all.extend(rollout.faults(uploads, self.first_writes(rollout).len()));
        }
        for visit in self.unexcused(visits, &mut Excuses::default()) {
            let Visit {
                kind, id, begin, ..
            } = visit;
            let error = visit.error.as_deref().unwrap_or_default();
            all.push(format!(
                "{kind} {id} at {begin} failed in a deploy: {error}"
            ));
        }
        all
    }
}

/// Returns whether a local page's seldom write found no loan. An old release gets none after a
/// migration, and the proxy repeats no run that asked to write (INV-PROXY-7).
fn is_barred_seldom_write(visit: &Visit) -> bool {
    (visit.kind, visit.request_count) == ("return", 0)
        && (visit.error.as_deref())
            .is_some_and(|error| error.contains(": 500 write first on a replica: DatabaseBusy"))
}

impl Rollout {
    fn faults(&self, uploads: &Uploads, writer_count: usize) -> Vec<String> {
        let (no, mut all) = (self.no, Vec::new());
        match (self.is_bad, self.has_served) {
            (true, true) => all.push(format!("the bad release {no} passed its health check")),
            (false, false) if !self.had_fault => all.push(format!("the good release {no} failed")),
            _ => {}
        }
        if self.start_count > self.try_count {
            all.push(format!(
                "the migration of release {no} started {} times in {} tries",
                self.start_count, self.try_count
            ));
        }
        let excused_count = if self.has_migration { writer_count } else { 0 };
        if self.kept_count > excused_count {
            all.push(format!(
                "{} tries of release {no} were not undone, and only {excused_count} had both a \
                 migration and another writer",
                self.kept_count
            ));
        }
        let prefix = migration_prefix(no);
        let wanted = usize::from(self.has_migration && self.has_served) + self.kept_count;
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
        node: 0,
        began: 0,
        ended: 20,
        has_migration: true,
        is_bad: false,
        has_served: true,
        had_fault: false,
        try_count: 1,
        start_count: 1,
        undone_count: 0,
        kept_count: 0,
        repaired: None,
    };
    const BAD: Rollout = Rollout {
        is_bad: true,
        has_served: false,
        ..GOOD
    };
    /// Whether a run of the migration has left its row, and its file.
    const WHOLE: [bool; 2] = [true; 2];

    fn is_right(rollout: Rollout, runs: &[[bool; 2]], visits: &[Visit]) -> bool {
        is_right_with(&[], rollout, runs, visits)
    }

    fn is_right_with(
        writers: &[(u32, Micros)],
        rollout: Rollout,
        runs: &[[bool; 2]],
        visits: &[Visit],
    ) -> bool {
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
            writers: writers.to_vec(),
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
    fn a_migration_starts_once_in_each_try() {
        let again = |try_count| Rollout {
            try_count,
            start_count: 2,
            ..GOOD
        };
        assert_eq!(
            [1, 2].map(|count| is_right(again(count), &[WHOLE], &[])),
            [false, true]
        );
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
            (
                "return",
                0,
                ": 500 read first on a replica: DatabaseBusy",
                true,
            ),
            (
                "return",
                0,
                ": 500 write first on a replica: DatabaseBusy",
                true,
            ),
            (
                "return",
                0,
                ": 500 write first on a primary: DatabaseBusy",
                false,
            ),
            ("return", 0, ": 502", false),
        ] {
            let failed = Visit {
                kind,
                id: 1,
                request_count,
                error: Some(error.into()),
                ..Visit::default()
            };
            let writer = Visit {
                kind: "note",
                ..Visit::default()
            };
            let visits = [failed, writer];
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
    fn a_deploy_excuses_only_a_few_sessions_and_only_while_it_lasts() {
        let rollout = Rollout { began: 10, ..BAD };
        for (begin, count, is_excused) in [
            (5, 1, false),
            (10, 12, true),
            (10, 13, false),
            (21, 1, false),
        ] {
            let ended = Visit {
                kind: "chat",
                request_count: 2,
                begin,
                end: begin + 1,
                error: Some("no message came".into()),
                ..Visit::default()
            };
            let visits = vec![ended; count];
            assert_eq!(
                is_right(rollout, &[], &visits),
                is_excused,
                "{begin} {count}"
            );
        }
    }

    const KEPT: Rollout = Rollout {
        kept_count: 1,
        repaired: Some(20),
        ..BAD
    };

    #[test]
    fn a_failed_migration_stays_only_if_its_own_server_has_written() {
        assert!(is_right_with(&[(2, 10)], KEPT, &[WHOLE], &[]));
        assert!(!is_right_with(&[(1, 10)], KEPT, &[WHOLE], &[]));
        assert!(!is_right_with(&[(2, 10)], KEPT, &[], &[]));
        assert!(!is_right_with(&[(2, 10)], KEPT, &[WHOLE, WHOLE], &[]));
        assert!(!is_right_with(&[(2, 10)], BAD, &[WHOLE], &[]));
    }

    #[test]
    fn a_request_may_fail_only_between_the_write_that_prevents_an_undo_and_the_repair() {
        for (begin, end, is_excused) in [
            (1, 9, false),
            (1, 11, true),
            (19, 30, true),
            (21, 30, false),
        ] {
            let visits = [Visit {
                begin,
                end,
                error: Some("503".into()),
                ..Visit::default()
            }];
            assert_eq!(
                is_right_with(&[(2, 10)], KEPT, &[WHOLE], &visits),
                is_excused,
                "{begin}"
            );
            assert!(!is_right_with(&[(2, 10)], BAD, &[], &visits));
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
