//! A mark as another node can wait for it, and its text.

use hyper::header::HeaderValue;
use litefs_ltx::Txid;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use litefs_base::DbName;

/// A mark with more databases, or with a longer text, is waited for on the primary.
const MAX_ENDS: usize = 8;
pub(super) const MAX_LEN: usize = 1 << 10;
/// Stands in place of the milliseconds in a mark that waits for no majority.
const TO_SHOW: u32 = u32::MAX;

/// The commits that a primary's program could see, and that were not confirmed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mark {
    /// The primary's epoch.
    pub epoch: u64,
    /// How much longer than usual the wait may take, because a snapshot may be on its way.
    pub snapshot_ms: u32,
    /// The last transaction of each database, in that primary's history.
    pub ends: Vec<(DbName, Txid)>,
}

/// The text of a [`Mark`]. The default has nothing to wait for.
#[derive(Debug, Clone, Default)]
pub struct MarkText(pub(super) Option<HeaderValue>);

impl MarkText {
    pub(super) fn as_bytes(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], HeaderValue::as_bytes)
    }
}

impl Mark {
    /// Makes a mark that waits until the receiving node shows these transactions, and not for a
    /// majority. It keeps as many of the first ones as can travel.
    pub fn to_show(ends: impl Iterator<Item = (DbName, Txid)>) -> MarkText {
        let mut mark = Mark {
            epoch: 0,
            snapshot_ms: TO_SHOW,
            ends: ends.take(MAX_ENDS).collect(),
        };
        loop {
            match mark.to_text() {
                None if mark.ends.pop().is_some() => {}
                text => return text.unwrap_or_default(),
            }
        }
    }

    /// Returns whether [`to_show`](Mark::to_show) has room for all these databases.
    pub fn can_show(dbs: impl Iterator<Item = DbName>) -> bool {
        let mark = Mark {
            epoch: 0,
            snapshot_ms: TO_SHOW,
            ends: dbs.map(|db| (db, Txid(u64::MAX))).collect(),
        };
        mark.ends.len() <= MAX_ENDS && mark.to_text().is_some()
    }

    /// Returns whether [`to_show`](Mark::to_show) has made it.
    #[must_use]
    pub fn is_to_show(&self) -> bool {
        (self.epoch, self.snapshot_ms) == (0, TO_SHOW)
    }

    /// Returns its text, unless it is empty or too large to travel.
    #[must_use]
    pub fn to_text(&self) -> Option<MarkText> {
        if !(1..=MAX_ENDS).contains(&self.ends.len()) {
            return None;
        }
        let mut text = format!("{} {}", self.epoch, self.snapshot_ms);
        text.extend(self.ends.iter().map(|(db, txid)| {
            format!(
                " {}:{}",
                utf8_percent_encode(db.as_str(), NON_ALPHANUMERIC),
                txid.0
            )
        }));
        let text = HeaderValue::try_from(text).ok()?;
        (text.len() <= MAX_LEN).then_some(MarkText(Some(text)))
    }

    pub(super) fn parse(text: &[u8]) -> Option<Mark> {
        let mut words = str::from_utf8(text)
            .ok()
            .filter(|it| it.len() <= MAX_LEN)?
            .split(' ');
        let end = |word: &str| {
            let (db, txid) = word.split_once(':')?;
            let db = percent_decode_str(db).decode_utf8().ok()?;
            Some((db.parse().ok()?, Txid(txid.parse().ok()?)))
        };
        let mark = Mark {
            epoch: words.next()?.parse().ok()?,
            snapshot_ms: words.next()?.parse().ok()?,
            ends: words.map(end).collect::<Option<_>>()?,
        };
        (1..=MAX_ENDS).contains(&mark.ends.len()).then_some(mark)
    }
}
