//! The databases of a backup, as its claim lists them.

use litefs_ltx::{Checksum, Pos, Txid};

use super::{Catalog, History, HistoryEnd, Plan};
use crate::claim::{self, Listed, Private, WasPrivate};
use crate::layout::{Folder, SNAPSHOTS, State};
use crate::store::{Files, Store};
use crate::{Error, Target};

/// The writer, the databases and the settings of a backup, as its claim lists them.
#[derive(Debug, Clone)]
pub struct Contents {
    /// The cluster that writes it.
    pub cluster: String,
    /// The primary that has last written it.
    pub writer: crate::Identity,
    /// By name.
    pub databases: Vec<Member>,
    /// The settings of that cluster, as its node gave them.
    pub settings: Option<serde_json::Value>,
}

/// A database of a backup.
#[derive(Debug, Clone)]
pub struct Member {
    /// Its path in the mount.
    pub name: String,
    /// Its permissions, if the backup has them.
    pub permissions: Option<Private>,
    listed: Listed,
}

impl Contents {
    /// Returns `None` if there is no backup.
    ///
    /// # Errors
    /// The store fails, or the backup is of a later format.
    pub fn read(files: &dyn Files) -> Result<Option<Contents>, Error> {
        let member = |(name, listed): (String, Listed)| Member {
            name,
            permissions: listed.private,
            listed,
        };
        Ok(claim::read(files)?.map(|(_, claim)| Contents {
            cluster: claim.writer.cluster.clone(),
            writer: claim.writer,
            settings: claim.settings,
            databases: claim.databases.into_iter().map(member).collect(),
        }))
    }
}

/// The forks and permissions in a database's past. The backup records them, and the log does not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lineage {
    /// The backup has states of it that the cluster has left.
    pub has_forked: bool,
    /// Its last mode and owner. A backup of 0.6.0 has them only for a private database.
    pub permissions: Option<Private>,
    was_private: Option<WasPrivate>,
}

impl Lineage {
    pub(crate) fn of(listed: &Listed) -> Lineage {
        Lineage {
            has_forked: listed.has_forked,
            permissions: listed.private,
            was_private: listed.was_private,
        }
    }

    /// Reads it from the claim.
    ///
    /// # Errors
    /// As [`Contents::read`].
    pub fn read(files: &dyn Files, db: &str) -> Result<Lineage, Error> {
        let listed = claim::read(files)?.and_then(|(_, mut claim)| claim.databases.remove(db));
        Ok(listed.as_ref().map(Lineage::of).unwrap_or_default())
    }

    /// Returns the permissions of a state that was private, of a database that is not any more.
    #[must_use]
    pub fn was_private(&self, txid: Txid) -> Option<Private> {
        self.was_private?.at(txid)
    }
}

/// Returns the permissions that a backup has for a state of a database, if it is private.
///
/// # Errors
/// As [`Contents::read`].
pub fn private(files: &dyn Files, db: &str, txid: Txid) -> Result<Option<Private>, Error> {
    let lineage = Lineage::read(files, db)?;
    Ok(lineage
        .permissions
        .filter(Private::denies_others)
        .or(lineage.was_private(txid)))
}

/// Checks that a URL without a claim has no databases either. A copy may have left `.litefs` out.
///
/// # Errors
/// `Refused`; the store fails.
pub fn check_is_empty(store: &dyn Store) -> Result<(), Error> {
    const LOOKED_AT_COUNT: usize = 20;
    for name in store.folders()?.iter().take(LOOKED_AT_COUNT) {
        let snapshots = Folder::new(store, name).level(SNAPSHOTS);
        if !store.list(&snapshots, "")?.is_empty() {
            return Err(Error::Refused(format!(
                "it has files of {name}, but not the folder .litefs that lists the databases. If \
                 it is a copy, copy that folder too. If it is Litestream's, choose another URL"
            )));
        }
    }
    Ok(())
}

/// The lines of one database in `litefs backup list`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// The oldest state of any history.
    pub oldest: State,
    /// The state that a recovery gives. `None` if the database is not the cluster's.
    pub current: Option<State>,
    /// The other histories, oldest first.
    pub histories: Vec<HistoryEnd>,
}

impl Member {
    /// Lists the histories. All those of a dropped database are beside the cluster's.
    ///
    /// # Errors
    /// As [`Catalog::plan`].
    pub fn listing(&self, files: &dyn Files) -> Result<Listing, Error> {
        let catalog = Catalog::open(files, &self.name)?;
        let oldest = catalog.oldest()?;
        let newest = match catalog.plan(Target::Newest) {
            // Retention has begun to erase the database.
            Err(Error::Missing(_)) if self.listed.dropped_ms == Some(0) => {
                return Err(Error::NotKept(format!("{} has expired", self.name)));
            }
            plan => plan?.state,
        };
        let mut histories = catalog.histories()?;
        if let Some(number) = catalog.newest_history().filter(|_| self.is_dropped()) {
            let first_txid = Txid(1);
            histories.push(HistoryEnd {
                history: History { number, first_txid },
                last: newest,
                is_cut: false,
            });
        }
        let current = (!self.is_dropped()).then_some(newest);
        Ok(Listing {
            oldest,
            current,
            histories,
        })
    }

    /// Returns whether it is of an earlier cluster, and only waits to expire.
    #[must_use]
    pub fn is_dropped(&self) -> bool {
        self.listed.dropped_ms.is_some()
    }

    /// Plans the restore of the state in which the cluster has left the database. Returns `None` if
    /// it is not the cluster's, or if its first upload was never finished.
    ///
    /// # Errors
    /// As [`Catalog::plan`]; files are gone that the claim knows of.
    pub fn last_state(&self, files: &dyn Files) -> Result<Option<Plan>, Error> {
        let settled: Option<Pos> = self
            .listed
            .settled
            .as_ref()
            .and_then(|pos| pos.parse().ok());
        if self.is_dropped() {
            return Ok(None);
        }
        let catalog = Catalog::open(files, &self.name)?;
        if catalog.snapshots.is_empty() {
            let had_pages = match settled {
                Some(pos) => pos.post_apply_checksum != Checksum::EMPTY,
                None => {
                    self.listed.is_begun || self.listed.verified > 0 || catalog.has_uploads()?
                }
            };
            return match had_pages {
                true => Err(Error::NotKept(format!(
                    "files are missing: the backup of {} has lost its snapshots. Bring them back, \
                     or leave the database out with backup.databases",
                    self.name
                ))),
                false => Ok(None),
            };
        }
        let plan = catalog.plan(Target::Newest)?;
        match settled.filter(|pos| plan.state.pos.txid < pos.txid) {
            None => Ok(Some(plan)),
            Some(pos) => Err(Error::NotKept(format!(
                "files are missing: the backup of {} had TXID {}, and now ends with TXID {}. \
                 `litefs restore --from` restores what is left",
                self.name, pos.txid, plan.state.pos.txid
            ))),
        }
    }
}
