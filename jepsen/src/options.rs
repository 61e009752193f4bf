//! Keys of litefs.yml and kinds of links that a run draws from its seed, so that every workload and
//! every fault meets each value.

use std::time::Duration;

use litefs_wan::Region;

use crate::dice::Dice;
use crate::distance::{Distance, Links};
use crate::durability::Durability;
use crate::nemesis::Fault;

/// The values of `--backup`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Backup {
    /// The nodes make no backup.
    Off,
    /// The backup is in a directory.
    On,
    /// The backup is in a real S3 server.
    S3,
}

/// The choices from the command line. The seed decides the rest.
#[derive(Debug, Clone, Default)]
pub(crate) struct Asked {
    pub(crate) passthrough: Option<bool>,
    pub(crate) forwarding: Option<bool>,
    pub(crate) backup: Option<Backup>,
    /// Without any, the nodes are in one place.
    pub(crate) regions: Vec<Region>,
    pub(crate) links: Option<Links>,
    pub(crate) is_small: bool,
    /// litefs.yml has only the keys that it needs.
    pub(crate) has_defaults: bool,
    /// Makes the checkers judge the times in the records of incidents.
    pub(crate) gap_tolerance_ms: Option<u64>,
    /// How often all machines sleep, with a fault that lets them.
    pub(crate) sleep_count: usize,
}

/// How the nodes of a run are set up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Options {
    /// The kernel serves files by itself where it can. Without that litefs does, as on kernels
    /// before 6.9.
    pub(crate) has_passthrough: bool,
    /// Programs write on replicas too.
    pub(crate) forwards_writes: bool,
    /// The value of `backup.interval`, if the nodes make a backup.
    pub(crate) backup_interval: Option<&'static str>,
    /// The backup is in an S3 server (`store`).
    pub(crate) has_s3: bool,
    pub(crate) distance: Option<Distance>,
    /// Each machine has a control group (`group`), and a small disk.
    pub(crate) is_small: bool,
    /// litefs.yml names no durability and no type of lease.
    pub(crate) has_defaults: bool,
    /// The cluster begins with the other version.
    pub(crate) begins_with_other: bool,
    /// The value of `sleep.after`, if the nodes sleep.
    pub(crate) sleep_after: Option<Duration>,
}

impl Options {
    /// Draws them; what was asked for stays as it is.
    pub(crate) fn draw(
        seed: u64,
        asked: &Asked,
        durability: Durability,
        faults: &[Fault],
    ) -> Options {
        let mut dice = Dice::new(seed ^ 0x0b71);
        let [is_off, forwards] = [dice.below(3) == 0, dice.below(4) == 0];
        // A forwarded commit is on the primary's disk when it returns, and on no other where
        // nothing waits for a majority. Only roles that are handed over keep it then.
        let may_forward = durability == Durability::Quorum && faults.iter().all(|f| f.is_gentle);
        Options {
            has_passthrough: asked.passthrough.unwrap_or(!is_off),
            forwards_writes: asked.forwarding.unwrap_or(forwards && may_forward),
            backup_interval: draw_backup(seed, asked, faults),
            has_s3: asked.backup == Some(Backup::S3),
            distance: (!asked.regions.is_empty()).then(|| Distance {
                regions: asked.regions.clone(),
                links: asked.links.unwrap_or_else(|| Links::draw(&mut dice)),
            }),
            is_small: asked.is_small || faults.iter().any(|f| f.is_busy),
            has_defaults: asked.has_defaults,
            begins_with_other: faults.iter().any(|f| f.name == "upgrade"),
            sleep_after: (faults.iter().any(Fault::needs_sleep))
                .then(|| Duration::from_secs(1 + seed % 2)),
        }
    }

    /// The keys, with their section.
    pub(crate) fn fuse(&self) -> &'static str {
        if self.has_passthrough {
            ""
        } else {
            ", passthrough: \"off\""
        }
    }

    /// Keys that have no section.
    pub(crate) fn top(&self) -> &'static str {
        if self.forwards_writes {
            "write-forwarding: sqlite\n"
        } else if self.has_defaults {
            ""
        } else {
            "write-forwarding: \"off\"\n"
        }
    }
}

/// Draws the interval of the backup, for three runs of four. A downgrade need not keep it.
fn draw_backup(seed: u64, asked: &Asked, faults: &[Fault]) -> Option<&'static str> {
    let mut dice = Dice::new(seed ^ 0xbac0);
    let is_drawn = dice.below(4) != 0 && faults.iter().all(|f| f.name != "versions");
    let interval = dice.one(&["100ms", "300ms", "1s"]);
    interval.filter(|_| asked.backup.map_or(is_drawn, |it| it != Backup::Off))
}

impl std::fmt::Display for Options {
    /// As arguments of the suite.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let word = |is_on| if is_on { "on" } else { "off" };
        let [passthrough, forwarding] = [self.has_passthrough, self.forwards_writes].map(word);
        let backup = match self.has_s3 {
            true => "s3",
            false => word(self.backup_interval.is_some()),
        };
        write!(
            f,
            "--passthrough {passthrough} --write-forwarding {forwarding} --backup {backup}"
        )?;
        if self.is_small {
            write!(f, " --small")?;
        }
        if self.has_defaults {
            write!(f, " --defaults")?;
        }
        self.distance
            .iter()
            .try_for_each(|distance| write!(f, " {distance}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nemesis::faults;

    #[test]
    fn every_value_is_drawn_and_what_is_asked_for_stays() {
        let draw = |seed, [passthrough, forwarding]: [Option<bool>; 2], fault: &str| {
            let asked = Asked {
                passthrough,
                forwarding,
                ..Asked::default()
            };
            Options::draw(seed, &asked, Durability::Quorum, &faults(fault).unwrap())
        };
        let some = |fault| (0..50).map(move |seed| draw(seed, [None; 2], fault));
        assert!(
            some("none").any(|o| !o.has_passthrough) && some("none").any(|o| o.has_passthrough)
        );
        assert!(
            some("none").any(|o| o.forwards_writes) && some("none").any(|o| !o.forwards_writes)
        );
        let has_backup = |o: Options| o.backup_interval.is_some();
        assert!(some("none").any(has_backup) && !some("none").all(has_backup));
        assert!(!some("versions").any(has_backup));
        assert!(!some("kill-all").any(|o| o.forwards_writes));
        let asked = (0..50).map(|seed| draw(seed, [Some(false), Some(true)], "kill-all"));
        assert!(
            asked
                .into_iter()
                .all(|o| !o.has_passthrough && o.forwards_writes)
        );
    }
}
