//! Says in one line what a drill did to writes and reads.

use std::collections::HashSet;
use std::time::{Duration, Instant};

/// A read is stale if a commit of this age is missing in it.
const STALE: Duration = Duration::from_millis(800);

/// A commit that was acknowledged.
#[derive(Debug, Clone, Copy)]
pub(super) struct Write {
    pub(super) region: usize,
    pub(super) id: i64,
    pub(super) began: Instant,
    pub(super) ended: Instant,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Read {
    pub(super) region: usize,
    pub(super) at: Instant,
    /// `None` if the read has failed.
    pub(super) newest_id: Option<i64>,
}

/// What the probes saw around one fault.
pub(super) struct Outcome<'a> {
    pub(super) names: &'a [String],
    pub(super) fault_at: Instant,
    pub(super) writes: &'a [Write],
    pub(super) reads: &'a [Read],
    /// The primary afterwards, and its rows.
    pub(super) primary: Option<(usize, HashSet<i64>)>,
}

impl Outcome<'_> {
    pub(super) fn line(&self) -> String {
        format!("{}. {}.", self.of_writes(), self.of_reads())
    }

    pub(super) fn of_writes(&self) -> String {
        let Some((primary, ids)) = &self.primary else {
            return "No node takes writes: a primary needs a majority".to_owned();
        };
        let (kept, lost): (Vec<Write>, Vec<Write>) = self
            .writes
            .iter()
            .partition(|write| ids.contains(&write.id));
        let name = &self.names[*primary];
        let (before, after) = kept.split_at(kept.partition_point(|w| w.began < self.fault_at));
        let Some(last) = after.last() else {
            return format!("{name} is the primary, and no commit has gone through yet");
        };
        let ends = kept[before.len().saturating_sub(1)..]
            .iter()
            .map(|write| write.ended);
        let ends = Vec::from_iter(
            before
                .is_empty()
                .then_some(self.fault_at)
                .into_iter()
                .chain(ends),
        );
        let pause = ends
            .windows(2)
            .map(|pair| pair[1] - pair[0])
            .max()
            .unwrap_or_default();
        let course = match before.last() {
            Some(write) if write.region == last.region => format!("Writes went on in {name}"),
            _ => format!(
                "Writes paused for {:.1} s, and go on in {name}",
                pause.as_secs_f64()
            ),
        };
        let then = median_ms(before)
            .map(|ms| format!(" ({ms} before)"))
            .unwrap_or_default();
        let now = median_ms(&after[after.len().saturating_sub(3)..]).unwrap_or_default();
        let (lost_count, count) = (lost.len(), self.writes.len());
        format!("{course}; a commit takes {now} ms{then}, and {lost_count} of {count} were lost")
    }

    fn of_reads(&self) -> String {
        let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
        for (region, name) in self.names.iter().enumerate() {
            let state = self.reads_in(region);
            match groups.iter_mut().find(|(other, _)| *other == state) {
                Some((_, names)) => names.push(name),
                None => groups.push((state, vec![name])),
            }
        }
        let each = groups.iter().map(|(state, names)| match groups.len() {
            1 => format!("{state} everywhere"),
            _ => format!("{state} in {}", names.join(", ")),
        });
        format!("Reads {}", Vec::from_iter(each).join("; "))
    }

    fn reads_in(&self, region: usize) -> &'static str {
        let own = self
            .reads
            .iter()
            .filter(|read| read.region == region && read.at >= self.fault_at);
        let Some((at, Some(newest_id))) = own.clone().next_back().map(|r| (r.at, r.newest_id))
        else {
            return "fail";
        };
        let is_kept = |write: &&Write| self.primary.iter().any(|(_, ids)| ids.contains(&write.id));
        let mut missing = self
            .writes
            .iter()
            .filter(is_kept)
            .filter(|write| write.id > newest_id);
        match () {
            () if missing.any(|write| write.ended + STALE < at) => "show old data",
            () if own.clone().any(|read| read.newest_id.is_none()) => "work again",
            () => "went on",
        }
    }
}

fn median_ms(writes: &[Write]) -> Option<u128> {
    let mut times = Vec::from_iter(writes.iter().map(|w| (w.ended - w.began).as_millis()));
    times.sort_unstable();
    times.get(times.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_names_the_pause_the_losses_and_the_reads_of_each_region() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let write = |(region, id, began, ended)| Write {
            region,
            id,
            began: at(began),
            ended: at(ended),
        };
        let writes = [
            (0, 1, 0, 2),
            (0, 2, 150, 152),
            (1, 3, 1600, 1702),
            (1, 4, 3000, 3102),
        ]
        .map(write);
        let read = |(region, newest_id)| Read {
            region,
            at: at(3200),
            newest_id,
        };
        let names = ["fra", "iad", "sin", "syd"].map(String::from);
        let mut outcome = Outcome {
            names: &names,
            fault_at: at(100),
            writes: &writes,
            reads: &[(0, Some(2)), (1, Some(4)), (2, Some(3)), (3, None)].map(read),
            primary: Some((1, [1, 3, 4].into())),
        };
        assert_eq!(
            outcome.line(),
            "Writes paused for 1.7 s, and go on in iad; a commit takes 102 ms (2 before), and 1 of \
             4 were lost. Reads show old data in fra; went on in iad, sin; fail in syd."
        );
        outcome.primary = None;
        assert!(outcome.line().starts_with("No node takes writes"));
    }
}
