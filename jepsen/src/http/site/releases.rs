//! The site's releases, good and bad, and their migration.
//!
//! The migration has no version table. Each run adds a picture with a new name, so the final
//! pictures show how often it took effect. The schema's number is SQLite's `user_version`.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::outside;
use super::tables::{JOBS, MAIN};
use crate::checker::migration_prefix;
use crate::history::now;
use crate::http::shop::pictures;

/// The file of `outside` that lists the programs which met another schema than their own.
const MISMATCHES: &str = "wrong-schemas";
/// The file of `outside` that has the number of a release for each start of its migration.
const STARTS: &str = "migration-starts";
/// Begins the names of the files of [`Release::go_back`].
const GONE_BACK: &str = "gone-back";
/// The migration pauses so long between two steps, so that visitors and faults can come between.
const STEP: Duration = Duration::from_millis(400);

/// The release of this process. The plain machine has the first one.
pub(super) static OWN: LazyLock<Release> = LazyLock::new(|| {
    let parse = |text: String| serde_json::from_str(&text).expect("the suite has written it");
    std::env::var(Release::VARIABLE).map_or(Release::FIRST, parse)
});

/// Why a release is bad.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Flaw {
    FailsHalfWay,
    Crashes,
    Answers500,
    /// Its server runs jobs, and responds with 500.
    WorksAndAnswers500,
    /// Its server responds with 503, and crashes after its first job.
    WorksAndCrashes,
}

/// One build of the site.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Release {
    pub(crate) no: u32,
    /// The number of the release whose migration it needs, or zero.
    pub(crate) schema: u32,
    pub(crate) flaw: Option<Flaw>,
    /// Its server runs its first job so long after it has begun to listen.
    pub(crate) first_job_ms: u64,
}

impl Release {
    /// Has the release as JSON, in place of other code.
    pub(crate) const VARIABLE: &str = "SITE_RELEASE";
    pub(crate) const FIRST: Release = Release {
        no: 1,
        schema: 0,
        flaw: None,
        first_job_ms: 0,
    };

    pub(crate) fn has_migration(self) -> bool {
        self.schema == self.no
    }

    /// Returns whether its migration does so. Only an undo brings the pictures back, so the server
    /// of such a release writes nothing by itself.
    pub(super) fn destroys_pictures(self) -> bool {
        matches!(
            self.flaw,
            Some(Flaw::FailsHalfWay | Flaw::Crashes | Flaw::Answers500)
        )
    }

    /// Lets this release meet one later schema from now on, because the operator goes back to it.
    pub(crate) fn go_back(self, outside: &Path, schema: u32) -> Result<()> {
        Ok(fs::write(outside.join(self.gone_back(schema)), "")?)
    }

    /// Returns how often its migration has started, by the directory of `outside`.
    pub(crate) fn start_count(no: u32, outside: &Path) -> Result<usize> {
        let starts = outside::count_lines(&outside.join(STARTS))?;
        Ok(starts.get(&no.to_string()).copied().unwrap_or(0))
    }

    fn gone_back(self, schema: u32) -> String {
        format!("{GONE_BACK}-{}-{schema}", self.no)
    }

    /// Changes three databases and the uploads, in several commits.
    pub(super) fn migrate(self) -> Result<()> {
        if !self.has_migration() {
            return Ok(());
        }
        outside::append(STARTS, &self.no.to_string())?;
        let set_schema =
            |db| Connection::open(db)?.pragma_update(None, "user_version", self.schema);
        set_schema(MAIN)?;
        let db = Connection::open(pictures::DB)?;
        if self.destroys_pictures() {
            destroy_pictures(&db)?;
        }
        let route = format!("add/{}{}", migration_prefix(self.no), now());
        pictures::serve(Path::new("."), &route, b"migrated")?;
        // The rebuilt table lacks any row that old code adds during the pause.
        db.execute_batch(&pictures::SCHEMA.replace("pictures", "rebuilt"))?;
        db.execute_batch("INSERT INTO rebuilt SELECT * FROM pictures")?;
        std::thread::sleep(STEP);
        db.execute_batch("DROP TABLE pictures")?;
        std::thread::sleep(STEP);
        ensure!(
            self.flaw != Some(Flaw::FailsHalfWay),
            "this migration fails half way"
        );
        db.execute_batch("ALTER TABLE rebuilt RENAME TO pictures")?;
        Ok(set_schema(JOBS)?)
    }

    /// Fails unless this release works with a database.
    pub(super) fn check(self, name: &str, db: &Connection) -> Result<()> {
        self.check_schema(name, schema_of(db)?)?;
        ensure!(
            !matches!(self.flaw, Some(Flaw::Answers500 | Flaw::WorksAndAnswers500)),
            "this release serves no page"
        );
        Ok(())
    }

    /// Fails for a wrong schema, and notes it for the checker.
    pub(super) fn check_schema(self, name: &str, found: u32) -> Result<()> {
        let Release { no, schema, .. } = self;
        if found == schema || outside::path(&self.gone_back(found))?.exists() {
            return Ok(());
        }
        let node = outside::machine();
        let text =
            format!("release {no} on {node} needs schema {schema}, and met {found} in {name}");
        outside::append(MISMATCHES, &text)?;
        bail!(text)
    }
}

pub(super) fn schema_of(db: &Connection) -> rusqlite::Result<u32> {
    db.pragma_query_value(None, "user_version", |row| row.get(0))
}

/// Removes all rows and one file, and overwrites another file.
fn destroy_pictures(db: &Connection) -> Result<()> {
    let mut delete = db.prepare("DELETE FROM pictures RETURNING 'up/' || name")?;
    let paths: Vec<String> = delete
        .query_map([], |row| row.get(0))?
        .collect::<Result<_, _>>()?;
    if let [first, .., last] = &paths[..] {
        fs::remove_file(first)?;
        fs::write(last, "converted")?;
    }
    Ok(())
}

/// Returns the notes of [`Release::check_schema`], from the directory of `outside`.
pub(crate) fn mismatches(dir: &Path) -> Result<Vec<String>> {
    Ok(outside::count_lines(&dir.join(MISMATCHES))?
        .into_keys()
        .collect())
}
