//! Tells a replica which databases are gated, and what is confirmed or offered.

use super::Writer;
use litefs_base::{Changes, DbName};

/// Waits for the databases that have news. Returns `None` if the source has no gates.
pub(super) async fn next(confirmations: &mut Option<Changes>) -> Option<Vec<DbName>> {
    confirmations.as_mut()?.recv().await
}

impl Writer {
    pub(super) fn send_confirmations(&mut self, names: &[DbName]) {
        for db in names {
            if let Some(stream) = self
                .session
                .stream_of(db)
                .filter(|it| self.gates.knows(*it))
            {
                self.send_confirmed(stream, db);
            }
        }
    }

    /// Sends the state of a database's gate, if the replica does not know it.
    pub(super) fn send_confirmed(&mut self, stream: u16, db: &DbName) {
        let source = &self.sender.source;
        let confirmed = source.confirmed(db, self.epoch);
        // The end of a gate releases the responses that wait on the replica too.
        if confirmed.is_none()
            && self.gates.may_be_awaited(stream)
            && let Some(last) = source.released(db, self.epoch)
        {
            self.session.confirmed(stream, Some(last));
        }
        if self.gates.is_due(stream, confirmed) {
            self.session.confirmed(stream, confirmed);
        }
        // A near voter would save less time than the frame costs.
        if self.distance.is_far()
            && let Some(confirmed) = confirmed
            && let Some(offer) = source.offered(db, self.epoch, self.gates.taker)
            && self.gates.is_offer_due(stream, offer, confirmed)
        {
            self.session.offered(stream, offer);
        }
    }
}
