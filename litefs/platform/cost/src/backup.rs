//! The model of a backup's requests and bytes. It follows the rules of the crate `backup`
//! (`writer/line.rs`, `look.rs` and `maintenance.rs`), for commits that are spread evenly.

use crate::cluster::{Backup, Work};
use crate::month::{BackupMonth, Requests};
use crate::{DAY_SECONDS, MONTH_SECONDS};

const MIB: f64 = 1_048_576.0;
/// So many files are merged into one, on each level.
const FAN_IN: f64 = 32.0;
/// Files are merged sooner once they have this length, on a machine with 256 MB.
const MERGED_LEN: f64 = 2.0 * MIB;
/// A small database gets a new snapshot only after so many bytes of changes.
const MIN_CHANGES_LEN: f64 = 16.0 * MIB;
/// The parts of a large upload, and of a download.
const UPLOAD_PART_LEN: f64 = 5.0 * MIB;
const DOWNLOAD_PART_LEN: f64 = MIB;
/// A file holds whole pages. For inserts into one table, the last is half full on average.
const FILE_LEN: f64 = 2048.0;
/// The bytes of each commit in a records file, beside its new ones.
const RECORD_LEN: f64 = 500.0;
/// The primary looks at the store every four minutes, each time at two databases or more.
const LOOKS_A_DAY: f64 = 360.0;
/// The listings and the reads of a look at one database, at most. A listing costs as a write.
const LOOK_LISTINGS: f64 = 5.0;
const LOOK_READS: f64 = 3.0;

/// Returns the uploads of a month's commits, with their merges.
pub(crate) fn uploads(work: &Work, backup: &Backup) -> Requests {
    let commits = work.commit_rate * MONTH_SECONDS;
    let intervals = work.written_count * MONTH_SECONDS / backup.interval.as_secs_f64().max(0.001);
    let uploads = commits.min(intervals);
    if uploads <= 0.0 {
        return Requests::default();
    }
    // An upload that joins several commits has a records file too.
    let joined_share = (commits / uploads - 1.0).min(1.0);
    let new_len = commits * work.commit_len;
    let merges = (uploads / (FAN_IN - 1.0))
        .max(new_len / MERGED_LEN)
        .min(uploads / 4.0);
    let files = uploads * (1.0 + joined_share) + merges;
    Requests {
        write_requests: files,
        sent_bytes: files * FILE_LEN
            + 2.0 * new_len
            + joined_share * (new_len + commits * RECORD_LEN),
        ..Requests::default()
    }
}

/// Adds the snapshots, the looks, the daily checks and the stored bytes to a month's uploads. The
/// databases count with their present size, and without compression.
pub(crate) fn month(work: &Work, backup: &Backup, uploads: Requests) -> BackupMonth {
    let commits = work.commit_rate * MONTH_SECONDS;
    let len = work.written_len / work.written_count.max(1.0);
    let kept_months = (backup.retention).map(|time| time.as_secs_f64().max(1.0) / MONTH_SECONDS);
    let by_age = kept_months.map_or(0.0, |months| 4.0 / months * work.written_count);
    let by_changes = commits * work.commit_len / len.max(MIN_CHANGES_LEN);
    let snapshots = by_age.max(by_changes).min(commits);
    let checks = (work.written_count * MONTH_SECONDS / DAY_SECONDS).min(commits);
    // An upload in parts has a request at each end.
    let parts = (len / UPLOAD_PART_LEN).ceil();
    let upload_count = if parts > 1.0 { parts + 2.0 } else { 1.0 };
    let looks = LOOKS_A_DAY * MONTH_SECONDS / DAY_SECONDS;
    let looked_at =
        looks * (work.written_count.clamp(1.0, 2.0)).max(work.written_count / LOOKS_A_DAY);
    // Beside a writer, a snapshot takes two uploads and a download.
    let maintenance = Requests {
        write_requests: snapshots * 2.0 * upload_count + looks + looked_at * LOOK_LISTINGS,
        read_requests: (snapshots + checks) * (len / DOWNLOAD_PART_LEN).ceil()
            + looked_at * LOOK_READS,
        sent_bytes: snapshots * 2.0 * len,
        received_bytes: (snapshots + checks) * len,
    };
    let added_len = uploads.sent_bytes + snapshots * len;
    BackupMonth {
        uploads,
        maintenance,
        stored_bytes: work.database_len + added_len * kept_months.unwrap_or(1.0),
    }
}
