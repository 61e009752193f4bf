//! Tells a replica where each epoch began, before anything else of a database (INV-LOST-5).

use super::Writer;
use crate::base::DbName;
use crate::replication::message::Message;

impl Writer {
    /// Sends what the replica needs to compare its history. `Open` follows.
    pub(super) fn describe_history(&mut self, stream: u16, db: &DbName) {
        let source = &self.sender.source;
        let message = match &mut self.owed_epochs {
            Some(owed) => {
                let table = source.epochs(db, self.epoch);
                owed.extend(table.is_none().then_some(stream));
                table.map(Message::Epochs)
            }
            None if self.takes_origins => {
                (source.origin(db, self.session.peer(stream))).map(Message::Origin)
            }
            None => None,
        };
        message.inspect(|message| message.encode(stream, &mut self.wire));
    }

    /// Sends the epochs of a database that did not exist when its stream was opened.
    pub(super) fn send_owed_epochs(&mut self, stream: u16, db: &DbName) {
        if (self.owed_epochs.as_mut()).is_some_and(|owed| owed.remove(&stream)) {
            self.describe_history(stream, db);
        }
    }
}
