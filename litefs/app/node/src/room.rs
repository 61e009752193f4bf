//! Shares the free space of the volume between the logs and the programs.
//!
//! The *room* is the space that the databases and all other files leave: the free bytes and the
//! logs. The logs take a quarter of it at most, and the longest log gives way first. A log that a
//! snapshot needs, or whose retention is switched off, may grow until the logs have three quarters.

use litefs_db::LogLimit;

/// The present limit of the logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Room {
    /// `None` while the logs are within their share.
    pub(super) limit: Option<LogLimit>,
    /// The logs have over half of their share, so a fast writer could soon exceed it.
    pub(super) is_tight: bool,
}

/// Decides from the lengths of all logs, and the free bytes.
pub(super) fn share(mut lens: Vec<u64>, free_len: u64) -> Room {
    let total: u64 = lens.iter().sum();
    let share = free_len.saturating_add(total) / 4;
    let limit = (total > share).then(|| {
        lens.sort_unstable();
        let (mut left, mut count) = (share, lens.len() as u64);
        for len in lens {
            if len > left / count {
                break;
            }
            (left, count) = (left - len, count - 1);
        }
        LogLimit {
            max_len: left / count,
            is_urgent: total > share * 3,
        }
    });
    Room {
        limit,
        is_tight: total > share / 2,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_longest_logs_give_way_until_all_have_a_quarter_of_the_room() {
        for (lens, free_len, expected) in [
            (&[][..], 0, None),
            (&[100], 300, None),
            (&[200], 200, Some((100, false))),
            (&[10, 20, 170], 200, Some((70, false))),
            (&[10, 95, 95], 200, Some((45, false))),
            (&[390], 10, Some((100, true))),
        ] {
            let limit = share(lens.to_vec(), free_len).limit;
            let found = limit.map(|limit| (limit.max_len, limit.is_urgent));
            assert_eq!(found, expected, "{lens:?} beside {free_len}");
        }
    }

    proptest! {
        #[test]
        fn logs_that_keep_the_limit_are_within_their_share(
            lens in prop::collection::vec(0..1000_u64, 0..20),
            free_len in 0..10_000_u64,
        ) {
            let room = lens.iter().sum::<u64>() + free_len;
            let max_len = share(lens.clone(), free_len).limit.map_or(u64::MAX, |l| l.max_len);
            prop_assert!(lens.iter().map(|len| max_len.min(*len)).sum::<u64>() <= room / 4);
        }
    }
}
