//! Packs records for a far replica, and keeps its stream alive meanwhile.
//!
//! With a small share of a core, a large record takes longer than a replica bears silence.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};

use litefs_ltx::Pos;

use super::Writer;
use crate::Fetch;
use crate::message::Message;
use crate::send::SendError;
use litefs_base::DbName;
use litefs_ranges::packed::Packing;

/// The writing thread packs up to this many bytes itself. They never wait for another sender.
const INLINE_LEN: usize = 512 << 10;

impl Writer {
    /// Packs the records for a far replica that will be at `after`.
    pub(super) fn pack(
        &mut self,
        stream: u16,
        db: &DbName,
        after: Pos,
        fetch: &mut Fetch,
    ) -> Result<(), SendError> {
        let (Fetch::Records(records), Some(packing)) = (fetch, self.session.packing(stream)) else {
            return Ok(());
        };
        let len: usize = records.iter().map(|record| record.ltx.len()).sum();
        let source = Arc::clone(&self.sender.source);
        let mut pack_all = || {
            for record in records.iter_mut() {
                // The replica lacks the old pages of a record that begins before its position.
                let packing = match record.meta.min_txid > after.txid {
                    true => packing,
                    false => Packing::Alone,
                };
                record.ltx = source.pack(db, record, packing);
            }
        };
        if len <= INLINE_LEN {
            pack_all();
            return Ok(());
        }
        self.beat_during(db, pack_all)
    }

    /// Sends heartbeats while another thread does `work` for a database.
    fn beat_during(&mut self, db: &DbName, work: impl FnOnce() + Send) -> Result<(), SendError> {
        let (working, done) = mpsc::channel::<()>();
        std::thread::scope(|scope| {
            std::thread::Builder::new()
                .name("pack".to_owned())
                .spawn_scoped(scope, move || {
                    work();
                    drop(working);
                })
                .map_err(|e| SendError::Thread(e.to_string()))?;
            loop {
                self.check_epoch()?;
                let beat = Message::Heartbeat {
                    now_ms: self.sender.source.now_ms(),
                    is_caught_up: false,
                    nak_count: self.session.nak_count(),
                };
                beat.encode(0, &mut self.wire);
                self.write_out()?;
                // A commit that waits for this replica is on its way.
                self.registration.sent(db, 0);
                let period = self.sender.config.heartbeat;
                if done.recv_timeout(period) != Err(RecvTimeoutError::Timeout) {
                    return self.check_epoch();
                }
            }
        })
    }
}
