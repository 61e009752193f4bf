//! Tells a replica where each epoch began, before anything else of a database (INV-LOST-5).

use super::Writer;
use crate::message::Message;
use litefs_base::DbName;

impl Writer {
    /// Sends what the replica needs to compare its history. `Open` follows.
    pub(super) fn describe_history(&mut self, stream: u16, db: &DbName) {
        if let Some(origin) = self.sender.source.origin(db, self.session.peer(stream)) {
            Message::Origin(origin).encode(stream, &mut self.wire);
        }
        self.send_epochs(stream, db);
    }

    fn send_epochs(&mut self, stream: u16, db: &DbName) {
        match self.sender.source.epochs(db, self.epoch) {
            Some(table) => Message::Epochs(table).encode(stream, &mut self.wire),
            None => _ = self.owed_epochs.insert(stream),
        }
    }

    /// Sends the epochs of a database that did not exist when its stream was opened.
    pub(super) fn send_owed_epochs(&mut self, stream: u16, db: &DbName) {
        if self.owed_epochs.remove(&stream) {
            self.send_epochs(stream, db);
        }
    }
}
