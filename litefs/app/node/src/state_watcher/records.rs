//! Keeps the places outside the mount in which programs have written state, also across restarts.
//!
//! A place stays until its files are removed or lead into the mount. If they are missing at a
//! start, a new container has lost them. The place then stays for a day, or until the setup
//! changes.

use std::collections::{BTreeMap, VecDeque};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::places::{Kind, Places, is_plain};
use litefs_base::clock::ms_of;
use litefs_base::files::{is_database, open_regular, with_suffix};
use litefs_rpc::behaviour::{Written, digest};

/// A file that is gone after so long was temporary.
const SETTLING_MS: i64 = 500;
const DAY_MS: i64 = 24 * 3600 * 1000;
pub(super) const MAX_PENDING_COUNT: usize = 256;
/// Databases have room for as many again.
pub(super) const MAX_PLACE_COUNT: usize = 32;
/// A place keeps its oldest and its newest files. The digest has the head of each.
const SAMPLE_COUNT: usize = 8;
const HEAD_LEN: u64 = 4096;

/// The content of the file `outside` in the data directory.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Note {
    /// A digest of the commands, and of the variables that lead into the mount.
    setup: u32,
    places: BTreeMap<String, StateLocation>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct StateLocation {
    samples: Vec<std::ffi::OsString>,
    /// Otherwise a program has only opened a database here.
    is_written: bool,
    summary: Written,
}

/// What litefs.yml says about the places.
#[derive(Debug, Default)]
pub(super) struct Rules {
    pub(super) setup: u32,
    /// Each node may have its own of these.
    pub(super) local: Vec<PathBuf>,
    pub(super) linked: Vec<PathBuf>,
    /// Makes the digests of nodes differ, unless each of them runs the program.
    pub(super) salt: String,
}

pub(super) struct Records {
    pub(super) places: Places,
    rules: Rules,
    pub(super) pending: VecDeque<(i64, PathBuf)>,
    pub(super) note: Note,
    /// A place has found no room.
    pub(super) has_overflowed: bool,
}

impl Records {
    pub(super) fn new(places: Places, mut rules: Rules, mut note: Note) -> Records {
        for rule in rules.local.iter_mut().chain(&mut rules.linked) {
            *rule = places.name_of_rule(rule);
        }
        let is_same = std::mem::replace(&mut note.setup, rules.setup) == rules.setup;
        note.places.retain(
            |_,
             StateLocation {
                 samples, summary, ..
             }| {
                let is_mended = |name: PathBuf| {
                    rules
                        .local
                        .iter()
                        .chain(&rules.linked)
                        .any(|it| name.starts_with(it))
                };
                samples.retain(|it| {
                    summary.is_linked && is_same || !is_mended(places.name(it.as_ref()))
                });
                let is_gone = !samples
                    .iter()
                    .any(|it| places.resolve(it.as_ref()).is_some_and(|it| it.exists()));
                // No program misses such a file, as that of a headless browser's profile.
                samples.retain(|it| !(is_gone && places.is_of_one_run(it.as_ref())));
                if is_gone && !summary.is_gone {
                    (summary.is_gone, summary.last_ms) = (true, places.since_ms);
                }
                !samples.is_empty() && (is_same || !is_gone)
            },
        );
        Records {
            places,
            rules,
            pending: VecDeque::new(),
            note,
            has_overflowed: false,
        }
    }

    /// Takes a path that a program writes. A journal stands for its database.
    pub(super) fn hear(&mut self, path: &Path, now_ms: i64) {
        let text = path.to_str().unwrap_or_default();
        let database = text.strip_suffix("-journal").or(text.strip_suffix("-wal"));
        let path = database.map_or(path, Path::new);
        let mut newest = self.pending.iter().rev().take(SAMPLE_COUNT);
        if !path.is_absolute()
            || self.places.is_closed(path)
            || newest.any(|it| it.1.as_os_str() == path)
        {
            return;
        }
        if self.pending.len() == MAX_PENDING_COUNT {
            self.settle_oldest();
        }
        self.pending.push_back((now_ms, path.to_owned()));
    }

    fn settle_oldest(&mut self) -> Option<()> {
        let path = self.places.resolve(&self.pending.pop_front()?.1)?;
        let file = path.symlink_metadata().ok()?;
        let mut is_written = self.places.is_changed(&file);
        // A directory has got its name by a rename.
        let path = match file.is_dir() {
            true => self.places.files_below(&path).into_iter().next()?.0,
            false => file.is_file().then_some(path)?,
        };
        let (kind, name) = (self.places.kind(&path), self.places.name(&path));
        if kind == Kind::Derived || self.rules.local.iter().any(|it| name.starts_with(it)) {
            return None;
        }
        let is_database = is_database(&path);
        if is_database {
            // SQLite opens each database for writing, and overlayfs then copies the file.
            is_written = [&path, &with_suffix(&path, "-wal")].iter().any(|path| {
                let file = path.metadata().ok().filter(|file| file.len() > 0);
                file.and_then(|file| ms_of(file.modified().ok()?)) >= Some(self.places.since_ms)
            });
        } else if kind != Kind::State || !is_written {
            return None;
        }
        let all = &mut self.note.places;
        let known = all.keys().find(|it| name.starts_with(it)).cloned();
        let has_room = all.len() < MAX_PLACE_COUNT * (1 + usize::from(is_database));
        self.has_overflowed |= known.is_none() && !has_room;
        let new = || has_room.then(|| self.places.of(&path, is_database));
        let key = known.or_else(new)?;
        let place = all.entry(key).or_default();
        place.is_written |= is_written;
        place.summary.is_gone = false;
        place.summary.is_linked = self.rules.linked.iter().any(|it| name.starts_with(it));
        if !place.samples.iter().any(|it| *it == path) {
            let at = if is_database { 0 } else { place.samples.len() };
            place.samples.insert(at, path.into());
        }
        if place.samples.len() > SAMPLE_COUNT {
            place.samples.remove(SAMPLE_COUNT / 2);
        }
        Some(())
    }

    /// Looks at the files again, and returns the places. Beside a replicated database, a program
    /// may read one of its own, such as GeoIP.
    pub(super) fn review(&mut self, now_ms: i64, has_database: bool) -> BTreeMap<String, Written> {
        while (self.pending.front()).is_some_and(|(at_ms, _)| (now_ms - at_ms).abs() >= SETTLING_MS)
        {
            self.settle_oldest();
        }
        self.note.places.retain(|key, place| {
            let is_missed = place.summary.is_gone && now_ms - place.summary.last_ms < DAY_MS;
            (place.samples).retain(|it| {
                self.places
                    .resolve(it.as_ref())
                    .is_some_and(|it| is_missed || it.is_file())
            });
            if !is_missed {
                place.summarise(key, &self.places, &self.rules.salt);
            }
            !place.samples.is_empty() && (place.is_written || !has_database)
        });
        let places = self.note.places.iter();
        places
            .map(|(key, it)| (key.clone(), it.summary.clone()))
            .collect()
    }
}

impl StateLocation {
    fn summarise(&mut self, key: &str, places: &Places, salt: &str) {
        let mut sum = digest([salt.as_bytes()]);
        let mut summary = Written {
            is_linked: self.summary.is_linked,
            ..Written::default()
        };
        for path in self.samples.iter().map(Path::new) {
            let (name, mut head) = (places.name(path).display().to_string(), Vec::new());
            let Ok(file) = path.metadata() else { continue };
            // A file that the node cannot read counts by its length.
            let _ = open_regular(path).and_then(|it| it.take(HEAD_LEN).read_to_end(&mut head));
            sum = sum.wrapping_add(digest([name.as_bytes(), &file.len().to_le_bytes(), &head]));
            summary.last_ms = summary
                .last_ms
                .max(file.modified().ok().and_then(ms_of).unwrap_or(0));
            if is_database(path) {
                summary.database = Some(name);
            } else if name.strip_prefix(key).is_some_and(is_plain) {
                // A deeper path may have a person's name.
                summary.example.get_or_insert(name);
            }
        }
        let [a, b, c, d] = sum.to_le_bytes();
        summary.digest = u16::from_le_bytes([a ^ c, b ^ d]);
        self.summary = summary;
    }
}
