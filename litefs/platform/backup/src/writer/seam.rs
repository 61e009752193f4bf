//! Checks the place where a new primary has continued a line, for stores that lag between regions.
//!
//! Such a store lets two primaries create the same upload, which INV-BACKUP-1 rules out elsewhere.
//! A line then has files of both that do not fit together, although its last header looks right.
//!
//! Only that primary knows which upload it has continued. If it ends before its check, a successor
//! verifies all pages instead.

use std::time::{Duration, Instant};

use litefs_ltx::{Pos, Txid};
use litefs_mutation::mutated;

use crate::claim::Claim;
use crate::layout::{File, Label, Number, SNAPSHOTS};
use crate::{Catalog, Error};

/// A store that lags between regions may show the former primary's last uploads only after the new
/// one has written. Tigris documents a lag of usually under a second for its Global buckets.
pub(super) const LAG: Duration = Duration::from_secs(5);
/// The check reads the headers of so many files before the seam, and of twice as many after it.
const NEAR_COUNT: usize = 4;

/// The first upload of a new primary to a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Seam {
    pub(super) number: Number,
    pub(super) label: Label,
    /// The upload that it continues, as this primary saw it.
    pub(super) found: Option<(Number, Pos)>,
    /// From then on the store shows all that the former primary has written.
    pub(super) due: Instant,
}

impl Seam {
    /// Fails if a former primary has written over the seam or after it. `files` restore the newest
    /// state.
    pub(super) fn check(&self, catalog: &Catalog<'_>, files: &[File]) -> Result<(), Error> {
        let is_later = |it: &&File| it.max >= self.number && it.max.line() == self.number.line();
        for snapshot in catalog.snapshots.iter().filter(is_later) {
            if catalog.label(snapshot)?.epoch != self.label.epoch {
                return Err(mixed());
            }
        }
        // A later snapshot replaces the seam, whose files may have expired.
        if files[0].max > self.number && files[0].max.line() == self.number.line() {
            return Ok(());
        }
        let label_of = |number| match files[0].max == number {
            true => catalog.label(&files[0]),
            false => catalog.label(&File::upload(number)),
        };
        let is_own = |label: Label| {
            Label {
                note: self.label.note,
                ..label
            } == self.label
        };
        let mut fits = files[0].max <= self.number && is_own(label_of(self.number)?);
        if let Some((number, pos)) = self.found.filter(|(number, _)| files[0].max <= *number) {
            fits &= label_of(number)?.state.pos == pos;
        }
        let index = files.partition_point(|file| file.max < self.number);
        let near = files.iter().take(index + 2 * NEAR_COUNT);
        let (mut last_writer, mut last_txid) = ((0, 0), Txid::ZERO);
        for file in near.skip(index.saturating_sub(NEAR_COUNT)) {
            let label = catalog.label(file)?;
            // Two primaries may even have taken the claim with one generation.
            let (writer, txid) = ((label.writer, label.epoch), label.state.pos.txid);
            fits &= last_writer <= writer && last_txid <= txid;
            (last_writer, last_txid) = (writer, txid);
            if (1..SNAPSHOTS).contains(&file.level) {
                fits &= catalog.label(&File::upload(file.max))?.state.pos == label.state.pos;
            }
        }
        fits.then_some(()).ok_or_else(mixed)
    }
}

/// Marks the databases in which the claim's former writer may have left an unchecked seam.
pub(super) fn inherit(claim: &mut Claim) {
    if !claim.has_seams || mutated!(SeamForgotten) {
        return;
    }
    for listed in claim.databases.values_mut() {
        let end: Option<Pos> = listed.settled.as_ref().and_then(|it| it.parse().ok());
        listed.is_doubted |= end.is_none_or(|end| end.txid.0 != listed.verified);
    }
}

fn mixed() -> Error {
    Error::NotKept(
        "two primaries have written the same files, so the store lags between regions: choose a \
         bucket that does not (docs/operate/backups.md)"
            .into(),
    )
}
