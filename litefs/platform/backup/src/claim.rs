//! The claim says which primary may write a backup, and which databases it may be writing.
//!
//! Each version of the claim is a new file that is created only if its name is free. The version
//! with the highest generation counts. A writer lists the versions after each write, so it notices
//! a newer one even if old versions were deleted meanwhile.
//!
//! INV-BACKUP-2: a primary uploads only to databases that its own version lists as not settled. So
//! its successor need not fence a settled database, and makes no request for it.
//!
//! INV-BACKUP-6: a cluster whose backup has gone to its recovery does not get it back by starting.
//! It must have run all the time, reached the store, and committed since. Else an operator decides.

use std::collections::BTreeMap;

use litefs_ltx::Txid;
use litefs_mutation::mutated;
use serde::{Deserialize, Serialize};

use crate::periods::OwnerPeriods;
use crate::store::{Files, Store};
use crate::{Error, State, show_time};

pub(crate) const FOLDER: &str = ".litefs/claim";
const PROBE: &str = ".litefs/probe";
const FORMAT: u32 = 1;
const MAX_LEN: u64 = 64 << 20;
/// Old versions are deleted when there are twice as many.
const KEPT_COUNT: usize = 4;

/// A primary, as the writer of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Identity {
    /// The id of its cluster.
    pub cluster: String,
    /// Its epoch.
    pub epoch: u64,
    /// The address of its API.
    pub url: String,
    /// The name that the platform gives its app. May be empty.
    pub app: String,
    /// Tells this process from all others.
    pub process: String,
    /// The id of its node. Empty with a static lease.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The ids of the nodes that `litefs cluster recover` has shut out of its cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expelled: Vec<String>,
}

/// What the claim says about one database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Listed {
    /// The position at which its backup ends, if no upload is allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) settled: Option<String>,
    /// The newest line that a writer was allowed to begin. Its snapshot may still arrive.
    pub(crate) line: u32,
    /// The TXID that was last restored as a check.
    pub(crate) verified: u64,
    /// Whether it must be verified, because a primary has ended before the check of its seam.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_doubted: bool,
    /// The id of the key with which `line` was begun. Empty without encryption.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) key: String,
    /// The permissions of the database. Releases up to 0.6.0 write them only if it is private.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) private: Option<Private>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) was_private: Option<WasPrivate>,
    /// Since when the database is none of the writer's cluster. Its files are
    /// deleted once that has expired, and no new cluster is filled with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) dropped_ms: Option<i64>,
    /// Whether a snapshot of it has been in the store. False if that is not known.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_begun: bool,
    /// The histories whose last commits the cluster has lost, until an operator has decided.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) lost: Vec<Lost>,
    /// Whether a line has ever diverged from the one before. Only then can a new line rejoin one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_forked: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) rejoined: Vec<Rejoined>,
    /// Each pair has a line, and the generation of a writer that has found it to be the last. The
    /// snapshot of a line between them may arrive late, and is in no later line's past.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) skipped: Vec<(u32, u32)>,
}

impl Listed {
    /// Notes the permissions of the database, whose last transaction is `end`.
    pub(crate) fn set_private(&mut self, now: Option<Private>, end: Txid) {
        let before = std::mem::replace(&mut self.private, now).filter(Private::denies_others);
        if let (Some(private), None) = (before, now.filter(Private::denies_others)) {
            let txid = end.0.max(self.was_private.map_or(0, |it| it.txid));
            self.was_private = Some(WasPrivate { private, txid });
        }
    }
}

/// The states up to `txid` are private, although the database is not any more. A program may have
/// created it again after its removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WasPrivate {
    private: Private,
    txid: u64,
}

impl WasPrivate {
    pub(crate) fn at(self, txid: Txid) -> Option<Private> {
        (txid.0 <= self.txid).then_some(self.private)
    }
}

/// The line `by` has the states of the older `line` up to `txid`, although a line between has not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rejoined {
    pub(crate) by: u32,
    pub(crate) line: u32,
    pub(crate) txid: u64,
}

/// The end of a history with commits that the cluster lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Lost {
    pub(crate) history: u32,
    pub(crate) txid: u64,
    pub(crate) time_ms: i64,
}

impl Lost {
    pub(crate) fn of(history: u32, last: &State) -> Lost {
        Lost {
            history,
            txid: last.pos.txid.0,
            time_ms: last.time_ms,
        }
    }
}

/// The permissions of a database, which keep it as private as it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Private {
    /// The nine permission bits.
    pub mode: u32,
    /// User id and group id of the file.
    pub owner: (u32, u32),
}

impl Private {
    /// Returns whether some users may not read the database.
    pub(crate) fn denies_others(&self) -> bool {
        self.mode & 0o004 == 0
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Claim {
    pub(crate) format: u32,
    pub(crate) writer: Identity,
    /// The cluster from whose backup the writer's cluster was filled. It may turn out to be alive.
    pub(crate) displaced: Option<String>,
    /// When that was.
    #[serde(default)]
    pub(crate) displaced_ms: i64,
    /// A copy that had taken the backup from its living original.
    pub(crate) barred: Option<Identity>,
    /// The process from which an operator has taken the backup.
    pub(crate) dismissed: Option<String>,
    /// When the daily check last ran, or else when the backup began.
    pub(crate) checked_ms: i64,
    /// When a restore was last tried, and for each database the fault that it found.
    pub(crate) verified_ms: Option<i64>,
    pub(crate) faults: BTreeMap<String, String>,
    pub(crate) databases: BTreeMap<String, Listed>,
    /// Whether the writer has yet to check its first uploads (`writer::seam`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_seams: bool,
    /// The generation with which the claim was last taken from a copy or another cluster.
    /// Without `periods`, the diverged uploads of earlier writers count as that one's.
    #[serde(default)]
    pub(crate) own_from: u32,
    #[serde(
        rename = "stints",
        default,
        skip_serializing_if = "OwnerPeriods::is_empty"
    )]
    pub(crate) periods: OwnerPeriods,
    /// The settings of the writer's cluster. This crate does not look into them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) settings: Option<serde_json::Value>,
}

impl Claim {
    /// Returns whether the primary that took the claim with this generation was of the writer's
    /// cluster, or of one that it has recovered.
    pub(crate) fn is_own(&self, writer: u32) -> bool {
        match self.periods.is_empty() {
            true => writer >= self.own_from,
            false => self.periods.is_own(writer),
        }
    }

    pub(crate) fn decode(key: &str, bytes: &[u8]) -> Result<Claim, Error> {
        #[derive(Deserialize)]
        struct Versioned {
            format: u32,
        }
        let damaged = |error| Error::damaged(key, error);
        match serde_json::from_slice(bytes).map_err(damaged)? {
            Versioned { format: FORMAT } => serde_json::from_slice(bytes).map_err(damaged),
            Versioned { format } => Err(Error::Refused(format!(
                "the backup has format {format}, and this litefs knows format {FORMAT}: upgrade it"
            ))),
        }
    }
}

/// The newest version sorts first.
fn key_of(generation: u32) -> String {
    format!("{FOLDER}/{:08x}.json", u32::MAX - generation)
}

/// Lists the generations and their times, newest first.
fn versions(files: &dyn Files) -> Result<Vec<(u32, i64)>, Error> {
    let entries = files.list(FOLDER, "")?.into_iter().filter_map(|entry| {
        let digits = entry.name.strip_suffix(".json").filter(|d| d.len() == 8)?;
        let generation = u32::MAX - u32::from_str_radix(digits, 16).ok()?;
        Some((generation, entry.modified_ms))
    });
    Ok(entries.collect())
}

pub(crate) fn newest_generation(files: &dyn Files) -> Result<Option<u32>, Error> {
    Ok(versions(files)?.first().map(|(generation, _)| *generation))
}

/// Reads the newest version, if there is one.
pub(crate) fn read(files: &dyn Files) -> Result<Option<(u32, Claim)>, Error> {
    let Some(generation) = newest_generation(files)? else {
        return Ok(None);
    };
    let key = key_of(generation);
    let claim = Claim::decode(&key, &files.read(&key, 0..MAX_LEN)?)?;
    Ok(Some((generation, claim)))
}

/// Writes a version, and returns the store's time. Fails with `Superseded` unless it is the newest.
pub(crate) fn write(store: &dyn Store, generation: u32, claim: &Claim) -> Result<i64, Error> {
    let claim = Claim {
        format: FORMAT,
        ..claim.clone()
    };
    let bytes = serde_json::to_vec(&claim).map_err(|error| Error::Local(error.to_string()))?;
    let (key, bytes) = (key_of(generation), bytes::Bytes::from(bytes));
    match store.create(&key, bytes.clone(), None) {
        Err(Error::Exists(_)) => match store.read(&key, 0..MAX_LEN) {
            Ok(found) if found == bytes => {}
            Ok(_) | Err(Error::Missing(_)) => return Err(Error::Superseded),
            Err(error) => return Err(error),
        },
        created => created?,
    }
    let versions = versions(store)?;
    let newest = versions.first().filter(|(newest, _)| *newest == generation);
    let (_, time_ms) = newest.ok_or(Error::Superseded)?;
    if versions.len() >= 2 * KEPT_COUNT {
        let old = versions[KEPT_COUNT..].iter().map(|(old, _)| key_of(*old));
        // Credentials may lack the right to delete. Retention reports that.
        let _ = store.delete(&Vec::from_iter(old));
    }
    Ok(*time_ms)
}

/// Checks that the store refuses to create a file twice.
pub(crate) fn check_conditions(store: &dyn Store) -> Result<(), Error> {
    for _ in 0..2 {
        match store.create(PROBE, "litefs tests conditional writes here\n".into(), None) {
            Err(Error::Exists(_)) => return Ok(()),
            Err(Error::Store(why)) if why.contains("NotImplemented") => break,
            created => created?,
        }
    }
    Err(Error::Refused(
        "this store ignores conditional writes (If-None-Match), so two primaries could spoil the \
         backup: choose a store that honours them (docs/operate/backups.md)"
            .into(),
    ))
}

/// What a primary knows when it asks for a backup that has a claim.
#[derive(Debug, Clone, Default)]
pub(crate) struct Applicant {
    pub(crate) me: Identity,
    /// The cluster from whose backup this cluster was filled.
    pub(crate) origin: Option<String>,
    /// An operator has told this primary to take the backup.
    pub(crate) is_forced: bool,
    /// This primary has lost the claim, and has had its role for longer than a lease since.
    pub(crate) has_outlived_loss: bool,
    /// When its cluster has last committed.
    pub(crate) committed_ms: i64,
    /// When the store has last failed this primary, or this primary has last stood still.
    pub(crate) cut_off_ms: Option<i64>,
    pub(crate) now_ms: i64,
}

impl Applicant {
    /// Returns whether this primary has run and reached the store since before its backup went to
    /// a cluster that was filled from it. That cluster is then a copy, and no recovery.
    pub(crate) fn has_outlived_displacement(&self, claim: &Claim) -> bool {
        self.has_outlived_loss
            && claim.displaced.as_ref() == Some(&self.me.cluster)
            && self.cut_off_ms.is_none_or(|ms| ms < claim.displaced_ms)
    }

    /// Makes this primary the writer of a claim, or says why not. `is_alive` asks whether the
    /// present writer's cluster runs beside this one.
    pub(crate) fn take(
        &self,
        claim: &mut Claim,
        is_alive: impl FnOnce(&Identity) -> bool,
    ) -> Result<(), Error> {
        let (me, holder) = (&self.me, claim.writer.clone());
        let is_same_cluster = holder.cluster == me.cluster;
        let refuse = |why: &str| {
            Err(Error::Refused(format!(
                "this backup belongs to cluster {} (primary {}, epoch {}), {why}. To get the \
                 backup's data, move this cluster's data directories aside, which keeps its own \
                 commits, and start it with `restore: if-empty` under `backup`. If the two run side by side, give this one another \
                 backup.url. Only if this cluster has the right data and replaces the other for \
                 good, run `litefs backup now --take-over`",
                holder.cluster, holder.url, holder.epoch
            )))
        };
        // A barred copy of a volume has the id of its original, which may be the displaced cluster.
        let is_outsider = !is_same_cluster && claim.displaced.as_ref() != Some(&me.cluster);
        let is_barred = claim.barred.as_ref().is_some_and(|barred| {
            barred.process == me.process || barred.cluster == me.cluster && is_outsider
        });
        // A writer of an earlier epoch is no copy, but a predecessor whose claim has arrived late.
        let is_original = self.has_outlived_loss && is_same_cluster && holder.epoch >= me.epoch
            || self.has_outlived_displacement(claim) && self.committed_ms > claim.displaced_ms
            || mutated!(OldMachineIsOriginal) && claim.displaced.as_ref() == Some(&me.cluster);
        let is_successor = match is_same_cluster {
            true => me.epoch >= holder.epoch,
            false => self.origin.as_ref() == Some(&holder.cluster),
        };
        if self.is_forced && holder.process == me.process && !mutated!(DecisionUnbars) {
            // The operator decides about lost commits. Those that were shut out stay so.
        } else if self.is_forced {
            (claim.displaced, claim.barred) = (None, None);
            claim.dismissed = Some(holder.process.clone()).filter(|other| *other != me.process);
        } else if holder.process == me.process && holder.epoch <= me.epoch {
            // This process has the claim already.
        } else if is_barred && !mutated!(CopyUnbarred)
            || claim.dismissed.as_ref() == Some(&me.process)
        {
            return refuse("which has taken it from this one");
        } else if is_same_cluster
            && holder.expelled.contains(&me.node)
            && !mutated!(ExpelledAdmitted)
        {
            return refuse("which has gone on without this node (litefs cluster recover)");
        } else if !is_same_cluster && claim.databases.is_empty() {
            // The other cluster has nothing to lose.
        } else if !is_original && claim.displaced.as_ref() == Some(&me.cluster) {
            return Err(Error::Refused(format!(
                "this backup belongs to cluster {} (primary {}), which was filled from it at {}. \
                 If that cluster has replaced this one, stop this one. If it is a copy, give it \
                 another backup.url, and run `litefs backup now --take-over` here",
                holder.cluster,
                holder.url,
                show_time(claim.displaced_ms)
            )));
        } else if !is_original && !is_successor {
            return refuse(match is_same_cluster {
                true => "which is newer than this primary",
                false => "and this is another cluster",
            });
        } else if !me.app.is_empty() && !holder.app.is_empty() && me.app != holder.app {
            return refuse(&format!("of the app {}", holder.app));
        } else if is_alive(&holder) {
            return refuse("which is still running");
        } else if is_original {
            (claim.displaced, claim.barred) = (None, Some(holder.clone()));
        } else if !is_same_cluster {
            (claim.displaced, claim.displaced_ms) = (Some(holder.cluster.clone()), self.now_ms);
        }
        claim.writer = me.clone();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applicant(cluster: &str, epoch: u64, process: &str) -> Applicant {
        let me = Identity {
            cluster: cluster.into(),
            epoch,
            process: process.into(),
            ..Identity::default()
        };
        Applicant {
            me,
            ..Applicant::default()
        }
    }

    fn production() -> Claim {
        Claim {
            writer: applicant("prod", 5, "a").me,
            databases: [("app.db".to_owned(), Listed::default())].into(),
            ..Claim::default()
        }
    }

    /// Returns the primary of `production`, which has lost the claim and committed since.
    fn running_production() -> Applicant {
        Applicant {
            has_outlived_loss: true,
            committed_ms: 1,
            ..applicant("prod", 5, "a")
        }
    }

    fn takes(applicant: &Applicant, claim: &mut Claim) -> bool {
        applicant.take(claim, |_| false).is_ok()
    }

    #[test]
    fn the_backup_moves_with_the_role_and_never_back() {
        let mut claim = production();
        assert!(takes(&applicant("prod", 5, "restarted"), &mut claim));
        assert!(takes(&applicant("prod", 6, "b"), &mut claim));
        assert!(!takes(&applicant("prod", 5, "a"), &mut claim));
        assert!(!takes(&applicant("other", 9, "c"), &mut claim));
    }

    #[test]
    fn a_copy_is_refused_while_its_original_runs_or_is_another_app() {
        let mut copy = applicant("prod", 9, "copy");
        assert!(copy.take(&mut production(), |_| true).is_err());
        let mut claim = production();
        (claim.writer.app, copy.me.app) = ("shop".into(), "shop-staging".into());
        assert!(!takes(&copy, &mut claim));
    }

    #[test]
    fn an_original_that_was_thought_dead_takes_its_backup_back_for_good() {
        let (mut claim, mut staging) = (production(), applicant("staging", 1, "s"));
        staging.origin = Some("prod".into());
        assert!(takes(&staging, &mut claim));
        assert!(takes(&running_production(), &mut claim));
        staging.me.process = "restarted".into();
        assert!(!takes(&staging, &mut claim));

        let (mut claim, mut clone) = (production(), applicant("prod", 9, "clone"));
        let mut original = applicant("prod", 5, "a");
        assert!(takes(&clone, &mut claim));
        (original.has_outlived_loss, clone.has_outlived_loss) = (true, true);
        assert!(takes(&original, &mut claim));
        assert!(!takes(&clone, &mut claim));
    }

    #[test]
    fn a_primary_that_wakes_up_leaves_the_backup_to_a_successor_that_it_can_see() {
        let (mut claim, mut old) = (production(), applicant("prod", 5, "a"));
        assert!(takes(&applicant("prod", 5, "b"), &mut claim));
        old.has_outlived_loss = true;
        assert!(old.take(&mut claim, |_| true).is_err());
    }

    #[test]
    fn a_cluster_that_was_recovered_elsewhere_does_not_get_its_backup_back_by_accident() {
        let (mut claim, mut new) = (production(), applicant("new", 1, "n"));
        new.origin = Some("prod".into());
        assert!(takes(&new, &mut claim));
        let [mut restarted, mut idle, mut cut_off] = [(); 3].map(|()| running_production());
        restarted.has_outlived_loss = false;
        idle.committed_ms = 0;
        cut_off.cut_off_ms = Some(1);
        for old in [restarted, idle, cut_off] {
            assert!(!takes(&old, &mut claim), "{old:?}");
        }
    }

    #[test]
    fn a_node_that_was_shut_out_does_not_get_the_backup_with_a_later_epoch() {
        let (mut claim, mut old) = (production(), applicant("prod", 9, "old"));
        (claim.writer.expelled, old.me.node) = (vec!["n1".into()], "n1".into());
        assert!(!takes(&old, &mut claim));
    }

    /// Returns the claim that production has taken back from a copy of its volume, and that copy.
    fn taken_back() -> (Claim, Applicant) {
        let (mut claim, clone) = (production(), applicant("prod", 9, "clone"));
        assert!(takes(&clone, &mut claim) && takes(&running_production(), &mut claim));
        (claim, clone)
    }

    #[test]
    fn a_take_over_on_the_writer_itself_lets_no_barred_copy_in() {
        let ((mut claim, clone), mut writer) = (taken_back(), running_production());
        writer.is_forced = true;
        assert!(takes(&writer, &mut claim) && !takes(&clone, &mut claim));
    }

    #[test]
    fn a_barred_copy_of_a_volume_does_not_bar_its_original() {
        let ((mut claim, _), mut staging) = (taken_back(), applicant("staging", 1, "s"));
        staging.origin = Some("prod".into());
        assert!(takes(&staging, &mut claim) && takes(&running_production(), &mut claim));
    }

    #[test]
    fn a_late_claim_of_a_predecessor_does_not_replace_the_barred_copy() {
        let ((mut claim, clone), mut next) = (taken_back(), applicant("prod", 6, "b"));
        next.has_outlived_loss = true;
        assert!(takes(&next, &mut claim) && !takes(&clone, &mut claim));
    }

    #[test]
    fn an_operator_decides_for_good() {
        for cluster in ["prod", "new"] {
            let (mut claim, mut new) = (production(), applicant(cluster, 1, "n"));
            new.is_forced = true;
            assert!(new.take(&mut claim, |_| true).is_ok());
            let mut old = applicant("prod", 5, "a");
            old.has_outlived_loss = true;
            assert!(!takes(&old, &mut claim));
        }
    }
}
