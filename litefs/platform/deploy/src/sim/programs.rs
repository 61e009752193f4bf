//! Migrations, servers and their visitors. Each read and each write is checked.

use litefs_store::admission::{Admission, Rights, Service};
use rand::RngExt;

use super::world::World;
use super::{Mutant, is_on};
use crate::history::{Open, Outcome};
use crate::host::Launch;
use crate::steps::{Mode, Progress};

/// The releases, in the order of their builds.
pub(super) const IDS: [&str; 3] = ["v0", "v1", "v2"];
/// The commits of one migration.
const PART_COUNT: u8 = 2;
/// No server starts with these settings.
pub(super) const BAD_SETTINGS: u32 = 666;

pub(super) fn index_of(id: &str) -> usize {
    IDS.iter().position(|it| *it == id).unwrap()
}

/// The behaviour of a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Code {
    /// Its migration has nothing to do.
    Plain,
    /// The same, and its server crashes.
    Broken,
    Migrates,
    /// Its migration does nothing if it finds its first part, as a script that tests for a file.
    TestsForFile,
    FailsHalfWay,
    /// It migrates, and its server crashes.
    Crashes,
    /// It migrates, and its server is slow to fail.
    Answers500,
}

impl Code {
    pub(super) fn is_sound(self) -> bool {
        matches!(self, Code::Plain | Code::Migrates | Code::TestsForFile)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Data {
    /// How many parts of each release's migration have taken effect.
    pub(super) schema: [u8; IDS.len()],
    /// The commit that added the newest row. The rows before it are those of its parent.
    pub(super) row: usize,
}

#[derive(Clone)]
pub(super) struct Program {
    pub(super) mode: Mode,
    pub(super) progress: Progress,
    is_set_up: bool,
    /// The migration rebuilds the table from the data that it has read.
    read: Option<Data>,
    migrates: bool,
    may_hand_back: bool,
    has_listened: bool,
}

impl Program {
    pub(super) fn new(mode: Mode, launch: Option<Launch>) -> Program {
        Program {
            mode,
            progress: Progress::Starting,
            is_set_up: false,
            read: None,
            migrates: launch.is_some_and(|launch| !launch.skips_migration),
            may_hand_back: launch.is_some_and(|launch| launch.may_hand_back),
            has_listened: false,
        }
    }
}

#[derive(Default)]
pub(super) struct Visitors {
    /// The newest row that a visitor was told of.
    pub(super) told_row: usize,
    /// The row whose response the gate holds.
    held_row: Option<usize>,
    pub(super) has_answered: [bool; IDS.len()],
    /// The releases, in the order in which they have first served.
    pub(super) served: Vec<usize>,
}

impl World {
    pub(super) fn code(&self, release: usize) -> Code {
        match self.story.codes[release] {
            code if !self.platform.is_mended => code,
            Code::Plain | Code::Broken => Code::Plain,
            _ => Code::Migrates,
        }
    }

    fn has_migration(&self, release: usize) -> bool {
        !matches!(self.code(release), Code::Plain | Code::Broken)
    }

    pub(super) fn has_schema_of(&self, data: Data, release: usize) -> bool {
        !self.has_migration(release) || data.schema[release] == PART_COUNT
    }

    /// Returns the mode of programs that get the data to themselves.
    pub(super) fn alone(&self, me: usize) -> Mode {
        let releases = self.nodes[me].ledger.releases();
        Mode::Alone(releases.open.as_ref().map_or(0, |open| open.record.no))
    }

    /// Notes in the proof how far the programs are.
    fn prove(&mut self, me: usize, program: &Program) {
        if matches!(program.mode, Mode::Alone(_)) && program.is_set_up {
            let (now, proof) = (self.states(me), &mut self.nodes[me].volume.proof);
            proof.before_server(now.clone(), false);
            if program.has_listened {
                proof.close(now);
            }
        }
    }

    pub(super) fn run_program(&mut self, me: usize) {
        let Some(mut program) = self.nodes[me].life.program.take() else {
            return;
        };
        let ledger = self.nodes[me].ledger.clone();
        let Rights {
            service,
            may_run_as_primary,
            ..
        } = ledger.rights();
        let may_serve =
            !self.story.is_primary_only || self.primary() == Some(me) && may_run_as_primary;
        if may_serve && program.progress == Progress::Answers && service == Service::All {
            ledger.change_own(|own| (own.is_booting, own.is_silent) = (false, false));
        }
        match program.progress {
            Progress::Failed(_) | Progress::Unchanged if program.mode != Mode::Plain => {}
            _ if !program.is_set_up => {
                self.migrate(me, &mut program);
                self.prove(me, &program);
            }
            _ if !may_serve => program.progress = Progress::Starting,
            Progress::Answers => self.serve(me, program.mode, service),
            _ => self.boot(me, &mut program),
        }
        self.nodes[me].life.program = Some(program);
    }

    fn is_alone(&self, me: usize, program: &Program) -> bool {
        let is_own = |open: &Open| {
            program.mode == Mode::Alone(open.record.no) && open.baseline.epoch == self.raft.epoch
        };
        self.primary() == Some(me) && self.raft.releases.open.as_ref().is_some_and(is_own)
    }

    fn migrate(&mut self, me: usize, program: &mut Program) {
        let release = self.nodes[me].release;
        let Some(mut data) = program.read else {
            let data = self.data(me);
            let runs = program.migrates && self.has_migration(release);
            let finds_file = self.code(release) == Code::TestsForFile && data.schema[release] > 0;
            program.is_set_up = !runs || finds_file || self.has_schema_of(data, release);
            self.check(
                !program.migrates || matches!(program.mode, Mode::Alone(_)),
                "INV-DEPLOY-1: a migration starts outside its deploy",
            );
            if runs {
                self.check_migration(me, program.is_set_up);
            }
            let is_unchanged = self.nodes[me].volume.proof.is_unchanged(&self.states(me));
            if program.is_set_up && program.migrates && program.may_hand_back && is_unchanged {
                program.progress = Progress::Unchanged;
            }
            return program.read = Some(data);
        };
        let fails = self.code(release) == Code::FailsHalfWay && data.schema[release] > 0;
        if fails || self.primary() != Some(me) {
            program.progress = Progress::Failed("the migration fails".to_owned());
            self.step(me, format_args!("its migration fails"));
        } else {
            self.check(
                self.is_alone(me, program),
                "INV-DEPLOY-1: a migration writes outside its deploy",
            );
            self.check_rows(data);
            data.schema[release] += 1;
            program.is_set_up = data.schema[release] == PART_COUNT;
            program.read = Some(data);
            self.commit(me, data);
            self.step(me, format_args!("migrates to {data:?}"));
        }
    }

    /// Checks that a migration which begins has a reason.
    fn check_migration(&mut self, me: usize, has_no_work: bool) {
        let (release, records) = (self.nodes[me].release, &self.raft.releases.records);
        let has_trouble = (records.iter()).any(|record| {
            record.is_stopgap || matches!(record.outcome, Outcome::Unfinished | Outcome::Restored)
        });
        let served = &self.visitors.served;
        let is_older = served.contains(&release) && served.last() != Some(&release);
        // A node may have lost its role, and not have heard that another one has done the work.
        let is_informed = *self.nodes[me].ledger.releases() == *self.raft.releases;
        let is_ordered_again = self.story.has_repeats || self.platform.is_forced[release];
        let may_repeat = has_trouble || is_ordered_again || !is_informed;
        self.check(
            !is_older || has_trouble || !is_informed,
            "an older release migrates",
        );
        self.check(!has_no_work || may_repeat, "a release migrates twice");
    }

    fn boot(&mut self, me: usize, program: &mut Program) {
        let release = self.nodes[me].release;
        let code = match self.nodes[me].settings {
            BAD_SETTINGS => Code::Broken,
            _ => self.code(release),
        };
        if self.story.has_jobs && !matches!(code, Code::Broken | Code::Crashes) {
            if !std::mem::replace(&mut program.has_listened, true) {
                return self.prove(me, program);
            }
            match program.mode {
                Mode::Guarded if self.rng.random() => {
                    return program.progress = Progress::Failed("it writes".to_owned());
                }
                Mode::Alone(_) if self.is_alone(me, program) && self.rng.random_ratio(1, 3) => {
                    let row = self.commits.len();
                    self.commit(
                        me,
                        Data {
                            row,
                            ..self.data(me)
                        },
                    );
                    self.step(me, format_args!("its server commits a job"));
                }
                _ => {}
            }
        }
        if !self
            .rng
            .random_ratio(1, if code == Code::Answers500 { 8 } else { 2 })
        {
            return;
        }
        let answers = code.is_sound();
        self.visitors.has_answered[release] |= answers;
        program.progress = match answers || is_on(Mutant::AnswerNotAwaited) {
            true => Progress::Answers,
            false => Progress::Failed("the server fails".to_owned()),
        };
        self.step(me, format_args!("{:?}", program.progress));
    }

    fn serve(&mut self, me: usize, mode: Mode, service: Service) {
        let (data, is_primary) = (self.data(me), self.primary() == Some(me));
        // A node that has not caught up since its start serves only while it has no primary.
        let is_asked = self.nodes[me].life.has_caught_up || self.primary_of(me).is_none();
        if is_asked && matches!(service, Service::All | Service::Reads) {
            self.check_schema(me, data);
        }
        let row = self.commits.len();
        if is_primary && service == Service::All {
            self.check(
                self.raft.releases.open.is_none(),
                "INV-DEPLOY-1: a request writes in an open deploy",
            );
            self.check_rows(data);
            match self.visitors.held_row.filter(|it| self.has_row(data, *it)) {
                Some(held) if !self.is_confirmed(held) => return,
                Some(held) => self.visitors.told_row = held,
                None => {}
            }
            self.visitors.held_row = Some(row);
            self.commit(me, Data { row, ..data });
        } else if is_primary && mode == Mode::Plain && self.story.has_timers {
            self.commit(me, Data { row, ..data });
        }
    }

    fn check_schema(&mut self, me: usize, data: Data) {
        let own = self.nodes[me].release;
        let fits = |(release, part_count): (usize, u8)| match release.cmp(&own) {
            std::cmp::Ordering::Less => part_count == 0 || part_count == PART_COUNT,
            std::cmp::Ordering::Equal => self.has_schema_of(data, own),
            std::cmp::Ordering::Greater => part_count == 0,
        };
        let records = &self.raft.releases.records;
        let is_stopgap = (records.iter()).any(|old| old.is_stopgap && old.release == IDS[own]);
        // Only several faults in a row keep the current release away for that long.
        let is_forced = self.platform.is_forced[own]
            || is_stopgap && self.strikes.len() > 1 && !is_on(Mutant::WakingRollsBack);
        if !is_forced && !data.schema.into_iter().enumerate().all(fits) {
            self.log(me, format_args!("serves {data:?}"));
            self.check(
                false,
                "INV-DEPLOY-2: a request meets another release's schema",
            );
        }
    }

    fn check_rows(&mut self, data: Data) {
        self.check(
            self.has_row(data, self.visitors.told_row),
            "a row that a visitor saw is lost",
        );
    }

    fn has_row(&self, mut data: Data, row: usize) -> bool {
        while data.row > row {
            data = self.commits[self.commits[data.row].parent].data;
        }
        data.row == row
    }
}
