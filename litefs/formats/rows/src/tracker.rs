//! Follows a database from commit to commit.
//!
//! The rows of a table can be named once all its pages are mapped. Until then each commit names the
//! table as a whole. So a tracker is right from its first commit, and gets exact as it prepares.

use std::collections::BTreeMap;

use crate::btree::Header;
use crate::diff::Diff;
use crate::pages::Overlay;
use crate::parents::{Parents, Walk};
use crate::{Changes, Commit, Error, Pages, TableChange, schema};

/// The knowledge about one state of a database that naming its next changes takes.
pub struct Tracker {
    page_count: u32,
    parents: Parents,
    schema: Option<Schema>,
    /// Pages mapped in this state. More than twice all pages means that trees share pages.
    mapped_count: usize,
}

struct Schema {
    header: Header,
    tables: Vec<Table>,
    virtual_names: Vec<String>,
}

struct Table {
    name: String,
    root: u32,
    is_mapped: bool,
}

impl Tracker {
    /// Makes a tracker for a state with `page_count` pages. It reads nothing yet.
    #[must_use]
    pub fn new(page_count: u32) -> Tracker {
        let mut parents = Parents::default();
        parents.resize(page_count);
        Tracker {
            page_count,
            parents,
            schema: None,
            mapped_count: 0,
        }
    }

    /// Maps about `allowance` more pages of the present state. Returns whether all are mapped.
    ///
    /// # Errors
    /// A page is missing or malformed. The other tables are mapped, and a later call tries again.
    pub fn prepare(&mut self, pages: &mut dyn Pages, allowance: usize) -> Result<bool, Error> {
        if self.page_count == 0 {
            return Ok(true);
        }
        if self.mapped_count > 2 * self.page_count as usize {
            return Err(Error::Malformed(schema::ROOT));
        }
        let schema = match &mut self.schema {
            Some(schema) => schema,
            none => none.insert(Schema::read(pages, &mut self.parents, self.page_count)?),
        };
        let mut walk = Walk {
            pages,
            header: schema.header,
            allowance,
        };
        let mut outcome = Ok(true);
        let tables = schema.tables.iter_mut().enumerate();
        for (index, table) in tables.filter(|(_, table)| !table.is_mapped) {
            match self.parents.map(&mut walk, table.root) {
                Ok(()) => table.is_mapped = true,
                Err(Error::TooMuch) => {
                    // Tables take turns, so that small ones do not wait for a large one.
                    schema.tables.rotate_left(index + 1);
                    outcome = Ok(false);
                    break;
                }
                Err(error) => outcome = Err(error),
            }
        }
        self.mapped_count += allowance - walk.allowance;
        outcome
    }

    /// Moves past `commits`, and returns what they changed. `old` is the state before the first.
    pub fn follow(&mut self, old: &mut dyn Pages, commits: &[Commit]) -> Changes {
        let mut changes = Changes::Tables(BTreeMap::new());
        for (index, commit) in commits.iter().enumerate() {
            let mut old = Overlay {
                below: old,
                commits: &commits[..index],
            };
            if self.follow_one(&mut old, commit, &mut changes).is_none() {
                (self.schema, changes) = (None, Changes::Everything);
            }
        }
        changes
    }

    /// Returns `None` if the schema is unknown or has changed.
    fn follow_one(
        &mut self,
        old: &mut dyn Pages,
        commit: &Commit,
        changes: &mut Changes,
    ) -> Option<()> {
        let cut_off = (commit.page_count..self.page_count).map(|index| index + 1);
        let dirty = (self.parents).forget(commit.pages.keys().copied().chain(cut_off));
        self.parents.resize(commit.page_count);
        (self.page_count, self.mapped_count) = (commit.page_count, 0);
        let schema = self.schema.as_mut().filter(|_| commit.page_count > 0)?;
        let mut diff = Diff {
            old,
            commit,
            header: schema.header,
            dirty: &dirty,
        };
        // Only the dirty and the new pages need mapping.
        let allowance = 2 * (dirty.len() + commit.pages.len());
        let mut map_again = |old: &mut dyn Pages, header, root| {
            let commits = std::slice::from_ref(commit);
            let pages = &mut Overlay {
                below: old,
                commits,
            };
            let mut walk = Walk {
                pages,
                header,
                allowance,
            };
            // `VACUUM` may change row ids and leave the schema alone. It changes the cookie.
            (root != schema::ROOT || Header::read(walk.pages) == Ok(header))
                && self.parents.map(&mut walk, root).is_ok()
        };
        if dirty.contains(&schema::ROOT) {
            let is_same = diff.table(schema::ROOT) == Ok(TableChange::Rows(BTreeMap::new()));
            (is_same && map_again(diff.old, schema.header, schema::ROOT)).then_some(())?;
        }
        for table in &mut schema.tables {
            let change = match (table.is_mapped, dirty.contains(&table.root)) {
                (true, false) => continue,
                (false, _) => TableChange::Whole,
                (true, true) => {
                    table.is_mapped = map_again(diff.old, schema.header, table.root);
                    let rows = changes.has_room().then(|| diff.table(table.root));
                    rows.and_then(Result::ok).unwrap_or(TableChange::Whole)
                }
            };
            changes.add(&table.name, change);
            for name in (schema.virtual_names.iter()).filter(|it| is_shadow(&table.name, it)) {
                changes.add(name, TableChange::Whole);
            }
        }
        Some(())
    }
}

impl Schema {
    fn read(pages: &mut dyn Pages, parents: &mut Parents, count: u32) -> Result<Schema, Error> {
        let header = Header::read(pages)?;
        let entries = schema::tables(pages, header, count)?;
        let mut walk = Walk {
            pages,
            header,
            allowance: count as usize + 1,
        };
        parents.map(&mut walk, schema::ROOT)?;
        let (virtuals, stored): (Vec<_>, Vec<_>) = entries.into_iter().partition(|it| it.root == 0);
        let table = |entry: schema::Entry| Table {
            name: entry.name,
            root: entry.root,
            is_mapped: false,
        };
        Ok(Schema {
            header,
            tables: stored.into_iter().map(table).collect(),
            virtual_names: virtuals.into_iter().map(|entry| entry.name).collect(),
        })
    }
}

/// Returns whether a table may hold the content of a virtual table: its name is the virtual
/// table's, an underscore, and more (<https://sqlite.org/vtab.html>, "The xShadowName Method").
fn is_shadow(table: &str, virtual_name: &str) -> bool {
    (table.split_at_checked(virtual_name.len())).is_some_and(|(head, rest)| {
        head.eq_ignore_ascii_case(virtual_name) && rest.starts_with('_')
    })
}
