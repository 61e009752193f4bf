//! Keeps the proof of which commits are a migration (`crate::proof`). All calls block.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::data;
use crate::history::DeployId;
use crate::proof::{Proof, State, States};
use litefs_cluster::ports::Ports;
use litefs_db::Db;

const NOTE: &str = "proof";
/// The offsets of the schema cookie and the user version in the header of a database
/// (sqlite.org/fileformat2.html, section 1.3).
const VERSIONS: [usize; 2] = [40, 60];

pub(super) struct Prover {
    ports: Arc<Ports>,
    /// The proof of the last deploy that has opened here. A leaf lock.
    proof: Mutex<Proof>,
    /// The disk lacks its last change. `proof` is held while this changes.
    is_unstored: AtomicBool,
    /// The last result of `states`. Order: before the locks of a database.
    known: Mutex<States>,
}

fn schema_of(db: &Db) -> Option<u64> {
    let header = db.files().header_bytes().ok()??;
    let [cookie, version] = VERSIONS.map(|offset| header.get(offset..offset + 4));
    Some(u64::from_be_bytes(
        [cookie?, version?].concat().try_into().ok()?,
    ))
}

impl Prover {
    pub(super) fn open(ports: Arc<Ports>) -> Prover {
        let proof = Mutex::new(ports.data_dir.deploy_note(NOTE).unwrap_or_default());
        let known = Mutex::default();
        Prover {
            ports,
            proof,
            is_unstored: AtomicBool::new(false),
            known,
        }
    }

    /// Returns the states of the databases, with all that programs have committed.
    pub(super) fn states(&self) -> anyhow::Result<States> {
        let store = &self.ports.store;
        data::capture(store)?;
        let (live, mut known) = (data::all(store).into_iter(), self.known.lock());
        let live = live.filter(|db| data::len(db) > 0 && !db.name().is_files());
        let states = live.map(|db| {
            let (name, pos) = (db.name().to_string(), db.pos());
            let (txid, checksum) = (pos.txid.0, pos.post_apply_checksum.get());
            let same =
                (known.get(&name)).filter(|old| (old.txid, old.checksum) == (txid, checksum));
            // That reads through the WAL.
            let schema = same.map_or_else(|| schema_of(&db), |old| old.schema);
            (
                name,
                State {
                    txid,
                    checksum,
                    schema,
                },
            )
        });
        *known = states.collect();
        Ok(known.clone())
    }

    /// Changes the proof, durably.
    pub(super) fn change(&self, change: impl FnOnce(&mut Proof)) -> anyhow::Result<()> {
        let mut proof = self.proof.lock();
        let before = proof.clone();
        change(&mut proof);
        if *proof == before && !self.is_unstored.load(Ordering::Relaxed) {
            return Ok(());
        }
        let stored = self.ports.data_dir.set_deploy_note(NOTE, &*proof);
        self.is_unstored.store(stored.is_err(), Ordering::Relaxed);
        stored
    }

    pub(super) fn is_closed(&self) -> bool {
        self.proof.lock().is_closed()
    }

    /// Notes that another writer may commit from now on.
    pub(super) fn close(&self) -> anyhow::Result<()> {
        if self.is_closed() {
            // The last try to store that may have failed.
            return self.change(|_| {});
        }
        let now = self.states()?;
        self.change(|proof| proof.close(now))
    }

    /// Returns whether anything but the migration has written in the last deploy.
    pub(super) fn has_others(&self) -> bool {
        (self.states()).is_ok_and(|now| self.proof.lock().has_others(&now))
    }

    /// Asks the proof of a deploy. An open one from a version up to 0.5.1 has none, and is undone.
    pub(super) fn shows(
        &self,
        id: DeployId,
        question: fn(&Proof, &States) -> bool,
    ) -> anyhow::Result<bool> {
        let (now, proof) = (self.states()?, self.proof.lock());
        Ok(proof.deploy != id || question(&proof, &now))
    }
}
