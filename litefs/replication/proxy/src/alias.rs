//! Replaces the names of databases in the tokens that visitors get. A name may be a tenant's.
//!
//! An alias is a hash of the name, keyed by the cluster's id. So all nodes give the same one, and a
//! visitor cannot test a guess. Only the names that litefs.yml spells out in `proxy.db` stay.

use std::collections::HashMap;
use std::hash::Hasher as _;

use siphasher::sip::SipHasher24;

use super::moment::Moment;
use super::token::Token;
use litefs_base::{DatabaseFilter, DbName};

const PREFIX: char = '_';
const DIGIT_COUNT: usize = 12;
/// The length of an alias in a token.
pub(super) const ALIAS_LEN: usize = 1 + DIGIT_COUNT;

/// Returns whether visitors see a database's name. `named` is `proxy.db`.
pub(super) fn is_shown(named: &DatabaseFilter, db: &DbName) -> bool {
    db.is_files() || (named.patterns().iter()).any(|name| name.as_str() == db.as_str())
}

/// Returns whether a node of 0.6.0 would wait for a database, and cannot know it by its alias.
pub(super) fn is_lost_on_old_nodes(named: &DatabaseFilter, db: &DbName) -> bool {
    !named.takes_all() && named.matches(db) && !is_shown(named, db)
}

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

    /// Returns the token with an alias for each name that is not shown.
    pub(super) fn hide(self, token: &Token, named: &DatabaseFilter) -> Token {
        let mut hidden = Token::default();
        hidden.rest = token.rest;
        for (db, seen) in token.iter() {
            let alias = || format!("{PREFIX}{:0DIGIT_COUNT$x}", self.number(db)).parse();
            match is_shown(named, db) {
                true => hidden.advance(db.clone(), *seen),
                false => alias().into_iter().for_each(|it| hidden.advance(it, *seen)),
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
        Aliases {
            key,
            names: names.into_iter().map(|db| (key.number(&db), db)).collect(),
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
    /// that is still to come, so it becomes a moment that only the primary can date. So does a name
    /// that is not shown, or the response would tell whether it exists.
    pub(super) fn reveal(&self, token: &Token, named: &DatabaseFilter) -> Token {
        let mut revealed = Token::default();
        revealed.rest = token.rest;
        for (name, seen) in token.iter() {
            let shown = Some(name).filter(|name| is_shown(named, name));
            if let Some(db) = shown.or_else(|| self.names.get(&number_in(name)?)) {
                revealed.advance(db.clone(), *seen);
            } else {
                let moment = Moment::undated(seen.epoch.unwrap_or(u64::MAX));
                revealed.rest = revealed.rest.max(Some(moment));
            }
        }
        revealed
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
        let [one, other] =
            ["LFSC1", "LFSC2"].map(|id| Key::of(Some(id)).hide(&token, &<_>::default()));
        assert_ne!(one, other);
    }

    #[test]
    fn the_alias_of_a_database_that_is_not_here_becomes_a_moment() {
        let (key, db) = (Key::of(Some("LFSC1")), "new.db".parse().unwrap());
        let (named, mut aliases) = (DatabaseFilter::default(), Aliases::new(key, []));
        let hidden = key.hide(&token_of(&db), &named);
        let read = aliases.reveal(&hidden, &named);
        assert_eq!((read.len(), read.rest), (0, Some(Moment::undated(3))));
        aliases.note(&db, true);
        assert!(aliases.knows(&hidden));
        aliases.note(&db, false);
        assert!(!aliases.knows(&hidden));
    }

    #[test]
    fn only_a_name_that_is_spelled_out_is_shown_or_understood() {
        let named = DatabaseFilter::new(["app.db", "t/*"].map(|it| it.parse().unwrap()).into());
        let key = Key::of(None);
        for (name, is_plain, is_lost) in [
            ("app.db", true, false),
            ("t/acme.db", false, true),
            ("other.db", false, false),
        ] {
            let db: DbName = name.parse().unwrap();
            let (token, aliases) = (token_of(&db), Aliases::new(key, [db.clone()]));
            assert_eq!(key.hide(&token, &named) == token, is_plain, "{name}");
            assert_eq!(aliases.reveal(&token, &named) == token, is_plain, "{name}");
            assert_eq!(is_lost_on_old_nodes(&named, &db), is_lost, "{name}");
        }
    }

    proptest! {
        #[test]
        fn a_name_comes_back_from_the_text_of_its_alias(name in "[^\u{0}/.]{1,40}", id: String) {
            let (key, db): (_, DbName) = (Key::of(Some(&id)), name.parse().unwrap());
            let named = DatabaseFilter::default();
            let text = key.hide(&token_of(&db), &named).to_text();
            prop_assert_eq!(text.find(':'), Some(ALIAS_LEN));
            let read = Token::parse(&text, None).unwrap();
            prop_assert_eq!(Aliases::new(key, [db.clone()]).reveal(&read, &named), token_of(&db));
        }
    }
}
