//! An object store in memory that fails, throttles, lags, archives and loses objects.
//!
//! A write shows at once in its own region, and in the other one after the lag. Listings, reads and
//! conditions all use the view of their region. Of two writes of one key, the later one stays.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use rand::rngs::StdRng;

use super::story::{Event, Story, now_ms};
use crate::Error;
use crate::store::{Entry, Files, PAGE_COUNT, Store, Traffic, Upload};
use crate::writer::stepped;

struct Version {
    id: u64,
    /// `None` for a deletion.
    bytes: Option<Bytes>,
    written_ms: i64,
    region: u8,
    is_archived: bool,
}

/// A request that changes one key.
struct Write {
    key: String,
    bytes: Option<Bytes>,
    region: u8,
    is_conditional: bool,
}

pub(super) struct Bucket {
    objects: BTreeMap<String, Vec<Version>>,
    /// Writes whose clients have given up, and when each arrives.
    late: Vec<(i64, Write)>,
    /// The keys that such writes have created.
    pub(super) late_keys: Vec<String>,
    pub(super) lag_ms: i64,
    /// The time of the last request. The threads of a download have no clock.
    now_ms: i64,
    pub(super) write_count: u64,
    dice: StdRng,
    story: Story,
}

impl Bucket {
    pub(super) fn new(lag_ms: i64, dice: StdRng, story: Story) -> Arc<Mutex<Bucket>> {
        Arc::new(Mutex::new(Bucket {
            objects: BTreeMap::new(),
            late: Vec::new(),
            late_keys: Vec::new(),
            write_count: 0,
            now_ms: now_ms(),
            lag_ms,
            dice,
            story,
        }))
    }

    /// Returns the version that a region sees. `None` sees all writes.
    fn visible<'a>(&self, versions: &'a [Version], region: Option<u8>) -> Option<&'a Version> {
        let has_arrived = |it: &&Version| {
            region.is_none_or(|own| own == it.region || it.written_ms + self.lag_ms <= self.now_ms)
        };
        (versions.iter().rfind(has_arrived)).filter(|it| it.bytes.is_some())
    }

    fn get(&self, key: &str, region: Option<u8>) -> Option<&Version> {
        self.visible(self.objects.get(key)?, region)
    }

    fn apply(&mut self, write: Write) -> Result<(), Error> {
        let Write {
            key,
            bytes,
            region,
            is_conditional,
        } = write;
        if is_conditional && self.get(&key, Some(region)).is_some() {
            return Err(Error::Exists(key));
        }
        if is_conditional && self.get(&key, None).is_some() {
            self.story.note(Event::CreatedTwice, &key);
        }
        let kind = if bytes.is_some() { "write" } else { "delete" };
        self.story.tell(format_args!("    {kind} {key}"));
        self.write_count += 1;
        self.objects.entry(key).or_default().push(Version {
            id: self.write_count,
            written_ms: self.now_ms,
            is_archived: false,
            bytes,
            region,
        });
        Ok(())
    }

    /// Lets the late writes arrive that are due.
    pub(super) fn catch_up(&mut self) {
        self.now_ms = now_ms();
        while let Some(index) = self.late.iter().position(|(ms, _)| *ms <= self.now_ms) {
            let (_, write) = self.late.remove(index);
            let key = write.key.clone();
            if self.apply(write).is_ok() {
                self.story.note(Event::LateWrite, &key);
                self.late_keys.push(key);
            }
        }
    }

    /// Returns the keys that begin with `prefix`.
    pub(super) fn keys(&self, prefix: &str) -> Vec<String> {
        let keys = self.objects.keys().filter(|key| key.starts_with(prefix));
        keys.filter(|key| self.get(key, None).is_some())
            .cloned()
            .collect()
    }

    /// Returns a number that only these bytes of a file have, if it can be read.
    pub(super) fn id_of(&self, key: &str) -> Option<u64> {
        self.get(key, None)
            .filter(|it| !it.is_archived)
            .map(|it| it.id)
    }

    pub(super) fn lose(&mut self, key: &str) {
        self.objects.remove(key);
    }

    pub(super) fn archive(&mut self, key: &str) {
        let versions = self.objects.get_mut(key).into_iter().flatten();
        versions.for_each(|version| version.is_archived = true);
    }
}

/// How the store treats the requests of one machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Weather {
    #[default]
    Fine,
    /// All requests fail, after so many more.
    DownAfter(u32),
    /// One request in six fails. A write that fails may have arrived, or arrive later.
    Flaky,
    /// Requests are slow. A write before this time is refused, and the others move that time.
    Throttled(i64),
    /// Only the listings of the claim fail.
    ClaimDown,
}

/// One machine's way to the bucket.
#[derive(Clone)]
pub(super) struct Client {
    bucket: Arc<Mutex<Bucket>>,
    /// `None` for the checks, which see all writes and take no time.
    region: Option<u8>,
    pub(super) weather: Arc<Mutex<Weather>>,
}

impl Client {
    pub(super) fn new(bucket: &Arc<Mutex<Bucket>>, region: Option<u8>) -> Client {
        Client {
            bucket: bucket.clone(),
            weather: Arc::default(),
            region,
        }
    }

    /// Lets a request reach the bucket, or fails it. The threads of a download are spared, because
    /// no seed decides their order.
    fn request(&self, is_write: bool) -> Result<MutexGuard<'_, Bucket>, Error> {
        let (mut bucket, mut weather) = (self.bucket.lock(), self.weather.lock());
        if self.region.is_none() || stepped::now().is_none() {
            return Ok(bucket);
        }
        let is_slow = matches!(*weather, Weather::Throttled(_));
        stepped::advance(Duration::from_millis(if is_slow { 150 } else { 2 }));
        bucket.catch_up();
        let (event, why) = match &mut *weather {
            Weather::DownAfter(0) => (Event::Outage, "connection refused"),
            Weather::Flaky if bucket.dice.random_ratio(1, 6) => (Event::FailedRequest, "500"),
            Weather::Throttled(ms) if is_write && bucket.now_ms < *ms => {
                (Event::Throttled, "503 SlowDown")
            }
            weather => {
                match weather {
                    Weather::DownAfter(count) => *count -= 1,
                    Weather::Throttled(ms) if is_write => *ms = bucket.now_ms + 400,
                    _ => {}
                }
                return Ok(bucket);
            }
        };
        bucket.story.note(event, "");
        Err(Error::Store(why.into()))
    }

    fn write(&self, key: &str, bytes: Option<Bytes>, is_conditional: bool) -> Result<(), Error> {
        let mut bucket = self.request(true)?;
        let write = Write {
            key: key.to_owned(),
            region: self.region.expect("a check writes nothing"),
            bytes,
            is_conditional,
        };
        let is_shaky = matches!(*self.weather.lock(), Weather::Flaky | Weather::DownAfter(0));
        match is_shaky.then(|| bucket.dice.random_range(0..6)) {
            Some(0) => {
                bucket.apply(write)?;
                bucket.story.note(Event::LostResponse, key);
            }
            Some(1) => {
                let arrival_ms = bucket.now_ms + bucket.dice.random_range(1..3000);
                bucket.late.push((arrival_ms, write));
            }
            _ => return bucket.apply(write),
        }
        Err(Error::Store("timed out".into()))
    }
}

impl Files for Client {
    fn has_s3_layout(&self) -> bool {
        true
    }

    fn list(&self, folder: &str, after: &str) -> Result<Vec<Entry>, Error> {
        if folder == crate::claim::FOLDER && *self.weather.lock() == Weather::ClaimDown {
            return Err(Error::Store("503".into()));
        }
        let (bucket, prefix) = (self.request(false)?, format!("{folder}/"));
        let mut entries = Vec::new();
        for (key, versions) in bucket.objects.range(format!("{prefix}{after}\0")..) {
            let Some(name) = key.strip_prefix(&prefix) else {
                break;
            };
            let seen = bucket.visible(versions, self.region);
            if seen.is_none() && bucket.visible(versions, None).is_some() {
                bucket.story.note(Event::StaleListing, key);
            }
            entries.extend(seen.map(|version| Entry {
                name: name.to_owned(),
                len: version.bytes.as_ref().map_or(0, |bytes| bytes.len() as u64),
                modified_ms: version.written_ms,
            }));
        }
        entries.truncate(PAGE_COUNT);
        Ok(entries)
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Bytes, Error> {
        match self.request(false)?.get(key, self.region) {
            Some(Version {
                is_archived: true, ..
            }) => Err(Error::Refused(format!("{key} is archived"))),
            Some(Version {
                bytes: Some(bytes), ..
            }) => {
                let within = |offset| usize::try_from(offset).unwrap().min(bytes.len());
                Ok(bytes.slice(within(range.start)..within(range.end)))
            }
            _ => Err(Error::Missing(key.to_owned())),
        }
    }
}

impl Store for Client {
    fn create(&self, key: &str, bytes: Bytes, _: Option<i64>) -> Result<(), Error> {
        self.write(key, Some(bytes), true)
    }

    fn put(&self, key: &str, bytes: Bytes, _: Option<i64>) -> Result<(), Error> {
        self.write(key, Some(bytes), false)
    }

    fn begin(&self, key: &str, _: u64, _: Option<i64>) -> Result<Box<dyn Upload>, Error> {
        drop(self.request(false)?);
        Ok(Box::new(Parts(self.clone(), key.to_owned(), Vec::new())))
    }

    fn delete(&self, keys: &[String]) -> Result<(), Error> {
        let mut bucket = self.request(!keys.is_empty())?;
        keys.iter().try_for_each(|key| {
            if key.ends_with(".ltx") {
                bucket.story.note(Event::Expired, "");
            }
            bucket.apply(Write {
                key: key.clone(),
                bytes: None,
                region: self.region.expect("a check deletes nothing"),
                is_conditional: false,
            })
        })
    }

    fn folders(&self) -> Result<Vec<String>, Error> {
        unreachable!("only a URL without a claim is searched for folders")
    }

    fn traffic(&self) -> Traffic {
        Traffic::default()
    }
}

/// A file that is being written: its client, its key and its bytes.
struct Parts(Client, String, Vec<u8>);

impl io::Write for Parts {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.2.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for Parts {
    fn finish(self: Box<Self>) -> Result<(), Error> {
        let Parts(client, key, bytes) = *self;
        client.put(&key, bytes.into(), None)
    }
}
