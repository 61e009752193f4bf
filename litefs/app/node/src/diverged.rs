//! Exposes diverged transactions through the HTTP API, metrics and events.

use std::collections::BTreeSet;
use std::io::Cursor;
use std::sync::Arc;

use litefs_ltx::{Txid, verify};
use tokio::sync::broadcast;

use super::diverged_index::DivergedIndex;
use litefs_api::diverged::{Detail, RangeSummary, Summary};
use litefs_api::files::KeptFiles;
use litefs_api::{Event, Export};
use litefs_base::chain;
use litefs_rpc::{MetricKind, MetricsText, NodeError};

use litefs_db::log::Error as LogError;
use litefs_db::{NodeContext, OnDiverged};
use litefs_security::encryption::Key;
use litefs_store::Store;
use litefs_store::diverged::{self, Kept};

/// The entries of this node.
pub(super) struct Diverged {
    pub(super) node: Arc<NodeContext>,
    pub(super) store: Arc<Store>,
    pub(super) index: Arc<DivergedIndex>,
    pub(super) data_dir: std::path::PathBuf,
}

impl Diverged {
    fn key(&self) -> Option<Key> {
        self.node.log_options.key
    }

    fn find(&self, id: &str) -> Result<Kept, NodeError> {
        Ok(diverged::find(&self.node.dirs.metas, id)?)
    }
}

fn summary(kept: &Kept) -> Summary {
    Summary {
        entry: kept.entry.clone(),
        path: kept.path.display().to_string(),
        disk_bytes: kept.bytes,
        problem: kept.problem.clone(),
    }
}

fn io(what: String) -> impl FnOnce(std::io::Error) -> NodeError {
    move |source| NodeError::Io { what, source }
}

fn record(record: &litefs_db::log::Record) -> Result<RangeSummary, String> {
    let meta = &record.meta;
    let summary = verify(&record.ltx).map_err(|e| e.to_string())?;
    Ok(RangeSummary {
        first: meta.min_txid.to_string(),
        last: meta.max_txid.to_string(),
        tx_count: meta.max_txid.0 - meta.min_txid.0 + 1,
        epoch: meta.epoch,
        when_ms: meta.timestamp_ms,
        pages: summary.page_count,
        page_count: meta.commit,
        bytes: record.ltx.len() as u64,
    })
}

impl Diverged {
    /// All entries.
    ///
    /// # Errors
    /// The data directory cannot be read.
    pub(crate) fn list(&self) -> Result<Vec<Summary>, NodeError> {
        let metas = &self.node.dirs.metas;
        let known = self.index.ids();
        let all = diverged::list(metas).map_err(io(format!("read {}", metas.display())))?;
        let listed = BTreeSet::from_iter(all.iter().map(|kept| &kept.entry.id));
        for deleted in known.iter().filter(|id| !listed.contains(id)) {
            self.index.forget(deleted);
        }
        Ok(all.iter().map(summary).collect())
    }

    /// All files that were moved aside.
    pub(crate) fn list_files(&self) -> Vec<KeptFiles> {
        let describe = |kept: litefs_files::kept::Kept| KeptFiles {
            some: kept
                .some
                .iter()
                .map(|it| it.display().to_string())
                .collect(),
            path: kept.dir.display().to_string(),
            id: kept.id,
            when_ms: kept.when_ms,
            count: kept.count,
            bytes: kept.len,
        };
        litefs_files::kept::list(&self.data_dir)
            .into_iter()
            .map(describe)
            .collect()
    }

    /// One entry.
    ///
    /// # Errors
    /// There is none.
    pub(crate) fn show(&self, id: &str, with_pages: bool) -> Result<Detail, NodeError> {
        let kept = self.find(id)?;
        let mut detail = Detail {
            summary: summary(&kept),
            records: Vec::new(),
            differing_pages: None,
        };
        let mut wrong = None;
        let read = kept.read_transactions(self.key(), |found| match record(&found) {
            Ok(record) => {
                detail.records.push(record);
                true
            }
            Err(why) => {
                wrong = Some(format!("transactions after {}: {why}", found.meta.min_txid));
                false
            }
        });
        let wrong = wrong.or(read.err().map(|error| chain(&error)));
        // Show the readable records, even if a later one is damaged.
        let problem = &mut detail.summary.problem;
        *problem = problem.take().or(wrong);
        if with_pages && let Some(db) = self.store.get(&kept.entry.database) {
            let (_, now) = db.checksums();
            let differing = kept
                .differing_pages(self.key(), &now)
                .map_err(io(format!("compare {}", kept.path.display())))?;
            detail.differing_pages =
                differing.map(|pages| pages.iter().map(|pgno| pgno.get()).collect());
        }
        Ok(detail)
    }

    /// Opens the whole database.
    ///
    /// # Errors
    /// There is none.
    pub(crate) fn export(&self, id: &str) -> Result<Export, NodeError> {
        let kept = self.find(id)?;
        let Some(path) = &kept.database else {
            let why = kept.entry.note.as_deref();
            return Err(NodeError::NotKept {
                what: format!(
                    "{} has no whole database{}",
                    kept.path.display(),
                    why.map_or_else(String::new, |why| format!(" ({why})"))
                ),
                id: kept.entry.id,
                remedy: match kept.transactions {
                    Some(_) => "export its transactions: `litefs lost export ID --ltx`".to_owned(),
                    None => "take the files from there as they are".to_owned(),
                },
            });
        };
        let what = format!("read {}", path.display());
        let (bytes, len) = kept.open_database(self.key()).map_err(io(what))?;
        Ok(Export {
            len,
            mode: None,
            bytes,
        })
    }

    /// Opens the LTX file of one record.
    ///
    /// # Errors
    /// There is none.
    pub(crate) fn export_record(
        &self,
        id: &str,
        first: Txid,
        last: Txid,
    ) -> Result<Export, NodeError> {
        let kept = self.find(id)?;
        let mut found = None;
        let read = kept.read_transactions(self.key(), |record| {
            if (record.meta.min_txid, record.meta.max_txid) == (first, last) {
                found = Some(record.ltx);
            }
            found.is_none()
        });
        match (found, read) {
            (Some(ltx), _) => Ok(Export {
                mode: None,
                len: Some(ltx.len() as u64),
                bytes: Box::new(Cursor::new(ltx)),
            }),
            (None, Err(LogError::Io { path, source, .. })) => {
                Err(NodeError::io(format!("read {}", path.display()), source))
            }
            (None, read) => Err(NodeError::NotKept {
                what: match read {
                    Err(error) => chain(&error),
                    Ok(()) => format!("it has no record {first}-{last}"),
                },
                remedy: "see `litefs lost show ID` for what it has".to_owned(),
                id: kept.entry.id,
            }),
        }
    }

    /// Removes it; returns its id.
    ///
    /// # Errors
    /// There is none. Disk.
    pub(crate) fn discard(&self, id: &str) -> Result<String, NodeError> {
        if litefs_files::kept::discard(&self.data_dir, id).map_err(io(format!("remove {id}")))? {
            tracing::warn!(id, "discarded files that were moved aside, on request");
            return Ok(id.to_owned());
        }
        if id.starts_with("files-") {
            return Err(NodeError::BadValue {
                what: format!("this node keeps no files under the id {id:?}"),
                remedy: "name the node that lists it with --url".to_owned(),
            });
        }
        let kept = self.find(id)?;
        kept.discard(&*self.node.disk)
            .map_err(io(format!("remove {}", kept.path.display())))?;
        let entry = kept.entry;
        self.index.forget(&entry.id);
        tracing::warn!(
            db = entry.database, id = entry.id, last = entry.last, lost = entry.lost_count, path = %kept.path.display(),
            "discarded diverged transactions on request"
        );
        Ok(entry.id)
    }
}

/// Adds how many entries there are, by database.
pub(super) fn metrics(store: &Store, text: &mut MetricsText) {
    let help = "Entries of diverged transactions that this node keeps: see litefs lost list.";
    let all = store.all();
    let count =
        |db: &litefs_db::Db| u32::try_from(diverged::count(&db.paths().meta)).unwrap_or(u32::MAX);
    let counts: Vec<u32> = all.iter().map(|db| count(db)).collect();
    for name in ["litefs_diverged_entries", "litefs_lost_branches"] {
        text.family(name, MetricKind::Gauge, help);
        for (db, count) in all.iter().zip(&counts) {
            if text.admit(db.name(), *count > 0) {
                text.sample(name, &[("db", db.name().as_str())], f64::from(*count));
            }
        }
    }
}

/// Returns the hook that adds each new entry to the index, and publishes an event for it.
pub(super) fn teller(events: broadcast::Sender<Event>, index: Arc<DivergedIndex>) -> OnDiverged {
    Box::new(move |entry| {
        index.add(entry);
        if let Ok(db) = entry.database.parse() {
            // An event may have no listeners.
            let _ = events.send(Event::Diverged {
                db,
                id: entry.id.clone(),
                count: entry.lost_count,
                last: entry.last.clone(),
            });
        }
    })
}
