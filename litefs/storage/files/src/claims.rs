//! Keeps two threads from working on one path: a program's change, and a change from another node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// A path, and whether all below it is meant too.
type Scope = (PathBuf, bool);

/// The paths that threads work on. Order: before the SQL helper and the local table.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    held: Mutex<Vec<Scope>>,
    freed: Condvar,
    /// The names that wait to be placed. Order: after `held`.
    awaited: Mutex<Vec<Scope>>,
}

/// The right to work on some paths, until it is dropped.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    claims: &'a Claims,
    scopes: Vec<Scope>,
}

fn includes((outer, is_tree): &Scope, (inner, _): &Scope) -> bool {
    outer == inner || *is_tree && inner.starts_with(outer)
}

fn overlap(a: &Scope, b: &Scope) -> bool {
    includes(a, b) || includes(b, a)
}

impl Claims {
    /// Waits for one path.
    pub(crate) fn one(&self, path: &Path) -> Claim<'_> {
        self.wait(vec![(path.to_owned(), false)])
    }

    /// Waits for two paths, and all below them.
    pub(crate) fn trees(&self, paths: [&Path; 2]) -> Claim<'_> {
        self.wait(paths.map(|path| (path.to_owned(), true)).into())
    }

    /// Like [`one`](Self::one), but gives up if a thread stores this name, which may take long.
    pub(crate) fn unless_stored(&self, path: &Path) -> Option<Claim<'_>> {
        let (scope, mut held) = ((path.to_owned(), false), self.held.lock());
        while held.iter().any(|other| includes(other, &scope)) {
            if held.contains(&scope) {
                return None;
            }
            self.awaited.lock().push(scope.clone());
            self.freed.wait(&mut held);
            let mut awaited = self.awaited.lock();
            if let Some(index) = awaited.iter().position(|it| *it == scope) {
                awaited.swap_remove(index);
            }
        }
        Some(self.add(&mut held, vec![scope]))
    }

    /// Waits at most so long for a path and all below it.
    pub(crate) fn try_tree(&self, path: &Path, patience: Duration) -> Option<Claim<'_>> {
        let (scope, mut held) = ((path.to_owned(), true), self.held.lock());
        let is_taken = |held: &mut Vec<Scope>| held.iter().any(|it| overlap(it, &scope));
        self.freed.wait_while_for(&mut held, is_taken, patience);
        (!is_taken(&mut held)).then(|| self.add(&mut held, vec![scope]))
    }

    fn wait(&self, scopes: Vec<Scope>) -> Claim<'_> {
        let is_in_the_way = |other: &Scope| scopes.iter().any(|it| overlap(it, other));
        let mut held = self.held.lock();
        while held.iter().any(is_in_the_way) {
            self.freed.wait(&mut held);
        }
        self.add(&mut held, scopes)
    }

    fn add(&self, held: &mut Vec<Scope>, scopes: Vec<Scope>) -> Claim<'_> {
        held.extend(scopes.iter().cloned());
        Claim {
            claims: self,
            scopes,
        }
    }
}

impl Claim<'_> {
    /// Returns whether it keeps a name from being placed.
    pub(crate) fn is_awaited(&self) -> bool {
        let is_ours = |name: &Scope| self.scopes.iter().any(|it| includes(it, name));
        let awaited = self.claims.awaited.lock();
        awaited.iter().any(is_ours)
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.claims
            .held
            .lock()
            .retain(|scope| !self.scopes.contains(scope));
        self.claims.freed.notify_all();
    }
}
