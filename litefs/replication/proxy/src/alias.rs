//! Replaces the names of databases in the tokens that visitors get. A name may be a tenant's.
//!
//! An alias is a hash of the name, keyed by the cluster's id. So all nodes give the same one, and a
//! visitor cannot test a guess.

use std::collections::HashMap;
use std::hash::Hasher as _;

use siphasher::sip::SipHasher24;

use super::moment::Moment;
use super::token::Token;
use litefs_base::DbName;

const PREFIX: char = '_';
const DIGIT_COUNT: usize = 12;
/// The length of an alias in a token.
pub(super) const ALIAS_LEN: usize = 1 + DIGIT_COUNT;

/// The key of one cluster's aliases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Key(u64);

impl Key {
    pub(super) fn of(cluster_id: Option<&str>) -> Key {
        Key(SipHasher24::new().hash(cluster_id.unwrap_or_default().as_bytes()))
    }

    fn number(self, db: &DbName) -> u64 {
        let mut hasher = SipHasher24::new_with_keys(self.0, 0);
        hasher.write(db.as_str().as_bytes());
        hasher.finish() >> (64 - 4 * DIGIT_COUNT)
    }

    /// Returns whether a name in a token is the alias of `db`.
    pub(super) fn is_alias(self, name: &DbName, db: &DbName) -> bool {
        number_in(name) == Some(self.number(db))
    }

    /// Returns the token with an alias for each name.
    pub(super) fn hide(self, token: &Token) -> Token {
        let mut hidden = Token::default();
        hidden.rest = token.rest;
        for (db, seen) in token.iter() {
            let alias = format!("{PREFIX}{:0DIGIT_COUNT$x}", self.number(db));
            if let Ok(alias) = alias.parse() {
                hidden.advance(alias, *seen);
            }
        }
        hidden
    }
}

fn number_in(name: &DbName) -> Option<u64> {
    let digits = name.as_str().strip_prefix(PREFIX)?;
    (u64::from_str_radix(digits, 16).ok()).filter(|_| digits.len() == DIGIT_COUNT)
}

/// The databases of this node, by their aliases.
pub(super) struct Aliases {
    key: Key,
    names: HashMap<u64, DbName>,
}

impl Aliases {
    pub(super) fn new(key: Key, names: impl IntoIterator<Item = DbName>) -> Aliases {
        // A node knows this name before it has the database.
        let names = names.into_iter().chain([DbName::files()]);
        Aliases {
            key,
            names: names.map(|db| (key.number(&db), db)).collect(),
        }
    }

    pub(super) fn key(&self) -> Key {
        self.key
    }

    /// Learns whether this node has a database.
    pub(super) fn note(&mut self, db: &DbName, is_here: bool) {
        let number = self.key.number(db);
        match is_here {
            true => _ = self.names.entry(number).or_insert_with(|| db.clone()),
            false => _ = self.names.remove(&number),
        }
    }

    /// Returns whether [`reveal`](Self::reveal) would find each alias of a token.
    pub(super) fn knows(&self, token: &Token) -> bool {
        let mut numbers = token.iter().filter_map(|(name, _)| number_in(name));
        numbers.all(|number| self.names.contains_key(&number))
    }

    /// Returns the token with the name for each alias. An unknown alias may stand for a database
    /// that is still to come, so it becomes a moment that only the primary can date.
    pub(super) fn reveal(&self, token: &Token) -> Token {
        let mut named = Token::default();
        named.rest = token.rest;
        for (name, seen) in token.iter() {
            match number_in(name).map_or(Some(name), |number| self.names.get(&number)) {
                Some(db) => named.advance(db.clone(), *seen),
                None => named.rest = named.rest.max(seen.epoch.map(Moment::undated)),
            }
        }
        named
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::FakeNode;
    use proptest::prelude::*;

    fn token_of(db: &DbName) -> Token {
        Token::of(db.clone(), FakeNode::progress_at(5, 3).into())
    }

    #[test]
    fn each_cluster_has_aliases_of_its_own() {
        let token = token_of(&"app.db".parse().unwrap());
        let [one, other] = ["LFSC1", "LFSC2"].map(|id| Key::of(Some(id)).hide(&token));
        assert_ne!(one, other);
    }

    #[test]
    fn the_alias_of_a_database_that_is_not_here_becomes_a_moment() {
        let (key, db) = (Key::of(Some("LFSC1")), "new.db".parse().unwrap());
        let (hidden, mut aliases) = (key.hide(&token_of(&db)), Aliases::new(key, []));
        let read = aliases.reveal(&hidden);
        assert_eq!((read.len(), read.rest), (0, Some(Moment::undated(3))));
        aliases.note(&db, true);
        assert!(aliases.knows(&hidden));
        aliases.note(&db, false);
        assert!(!aliases.knows(&hidden));
    }

    proptest! {
        #[test]
        fn a_name_comes_back_from_the_text_of_its_alias(name in "[^\u{0}/.]{1,40}", id: String) {
            let (key, db): (_, DbName) = (Key::of(Some(&id)), name.parse().unwrap());
            let text = key.hide(&token_of(&db)).to_text();
            prop_assert_eq!(text.find(':'), Some(ALIAS_LEN));
            let read = Token::parse(&text, None).unwrap();
            prop_assert_eq!(Aliases::new(key, [db.clone()]).reveal(&read), token_of(&db));
        }
    }
}
