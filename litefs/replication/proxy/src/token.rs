//! A client's token: the position that it has seen in each database, as text that fits a cookie, a
//! header or a URL.
//!
//! ```text
//! app.db:000000000000001f/9c1f5ac3a81f3f4e@3~tenants/7.db:...   name, TXID, checksum, epoch (hex)
//! 000000000000001f                                              LiteFS's form, for one database
//! *:0000000000000003/98f3a1c2d4e5f607~app.db:...                a moment, for all other databases
//! ```
//! A visitor's token has an alias in place of each name (`alias`).
//!
//! The epoch distinguishes histories. A transaction of an older epoch was lost if the newer epoch
//! does not have it. If epoch and TXID are equal, the checksum decides.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use litefs_ltx::{Checksum, Pos, Txid};
use percent_encoding::{percent_decode_str, utf8_percent_encode};

use super::alias::{ALIAS_LEN, is_shown};
use super::moment::Moment;
use litefs_base::{DatabaseFilter, DbName};
use litefs_rpc::client::ESCAPED;

/// Name of the header, both ways.
pub const HEADER: &str = "litefs-position";
/// Longest text that is read: a cookie may have 4096 bytes with its name and attributes.
pub const MAX_LEN: usize = 3500;
/// Most databases in one token.
pub const MAX_DATABASES: usize = 40;
/// Longest text that a response carries.
pub(super) const ISSUED_LEN: usize = 360;
/// Most databases in such a text. A position with the shortest name has 38 bytes, and a separator.
pub(super) const MAX_ISSUED_COUNT: usize = (ISSUED_LEN + 1) / 39;
/// Begins the part that holds a moment. In a database's name, a star is escaped.
const REST: &str = "*:";
/// That part has two numbers of 16 digits, and a separator.
const REST_LEN: usize = REST.len() + 2 * 16 + 1;

/// How far one database was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    /// Last transaction.
    pub txid: Txid,
    /// Checksum then, if it is known.
    pub checksum: Option<Checksum>,
    /// Epoch of that transaction, if it is known.
    pub epoch: Option<u64>,
}

/// Where a database is on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DbProgress {
    /// Its position.
    pub pos: Pos,
    /// Epoch of its last transaction.
    pub epoch: u64,
    /// When that was committed, by the primary's clock, in milliseconds since 1970.
    pub timestamp_ms: i64,
}

impl From<DbProgress> for Seen {
    fn from(at: DbProgress) -> Seen {
        Seen {
            txid: at.pos.txid,
            checksum: Some(at.pos.post_apply_checksum),
            epoch: Some(at.epoch),
        }
    }
}

impl Seen {
    /// Whether a node where the database is `at` has all of this that is left of it.
    #[must_use]
    pub fn is_in(&self, at: &DbProgress) -> bool {
        let is_same = self.txid == at.pos.txid
            && self
                .checksum
                .is_none_or(|sum| sum == at.pos.post_apply_checksum);
        match self.epoch {
            // The node that began the later epoch had all of the earlier one that was left.
            Some(epoch) if epoch < at.epoch => true,
            Some(epoch) if epoch > at.epoch => is_same && self.checksum.is_some(),
            _ => is_same || self.txid < at.pos.txid,
        }
    }

    /// Whether the primary, which has seen `there`, does not have it: so nobody will.
    #[must_use]
    pub fn is_lost(&self, there: &Seen) -> bool {
        let at = DbProgress {
            pos: Pos {
                txid: there.txid,
                post_apply_checksum: there.checksum.unwrap_or(Checksum::EMPTY),
            },
            epoch: there.epoch.unwrap_or_default(),
            timestamp_ms: 0,
        };
        self.epoch <= there.epoch && !self.is_in(&at)
    }

    /// Whether it is of a later time than another of the same database.
    pub(super) fn is_after(&self, other: &Seen) -> bool {
        match (self.epoch, other.epoch) {
            (Some(a), Some(b)) if a != b => a > b,
            _ => self.txid > other.txid,
        }
    }

    fn write(&self, text: &mut String) {
        add_hex(text, self.txid.0, 16);
        if let Some(checksum) = self.checksum {
            text.push('/');
            add_hex(text, checksum.get(), 16);
        }
        if let Some(epoch) = self.epoch {
            text.push('@');
            add_hex(text, epoch, hex_len(epoch));
        }
    }

    /// Reads `TXID`, `TXID/CHECKSUM` and either with `@TENURE`.
    fn parse(text: &str) -> Option<Seen> {
        let (pos, epoch) = match text.split_once('@') {
            None => (text, None),
            Some((pos, epoch)) => {
                let is_hex = !epoch.is_empty()
                    && epoch.len() <= 16
                    && epoch.bytes().all(|b| b.is_ascii_hexdigit());
                (
                    pos,
                    Some(is_hex.then(|| u64::from_str_radix(epoch, 16).ok())??),
                )
            }
        };
        let (txid, checksum) = match pos.split_once('/') {
            None => (pos, None),
            Some((txid, checksum)) => (txid, Some(checksum.parse().ok()?)),
        };
        Some(Seen {
            txid: txid.parse().ok()?,
            checksum,
            epoch,
        })
    }
}

/// Text that is no token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a position: {why}")]
pub struct TokenError {
    text: String,
    why: &'static str,
}

/// Positions by database, in the order of their names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Token {
    named: BTreeMap<DbName, Seen>,
    /// The client may also have seen any commit before this moment, in any database.
    pub(super) rest: Option<Moment>,
}

impl Token {
    /// Reads a token; `only` is the database that a text without a name is about.
    ///
    /// # Errors
    /// Says what is wrong with the text.
    pub fn parse(text: &str, only: Option<&DbName>) -> Result<Token, TokenError> {
        let error = |why| TokenError {
            text: text.chars().take(60).collect(),
            why,
        };
        if text.len() > MAX_LEN {
            return Err(error("it is longer than 3500 bytes"));
        }
        let mut seen = BTreeMap::new();
        let mut rest = None;
        for part in text.split('~') {
            if let Some(moment) = part.strip_prefix(REST) {
                let why = "send the part that begins with * as it came";
                rest = rest.max(Some(Moment::parse(moment).ok_or_else(|| error(why))?));
                continue;
            }
            if seen.len() >= MAX_DATABASES {
                return Err(error("it names more than 40 databases"));
            }
            let (name, pos) = match part.split_once(':') {
                Some((name, pos)) => {
                    let name = decode(name).and_then(|name| name.parse().ok());
                    (
                        name.ok_or_else(|| error("it contains an invalid database name"))?,
                        pos,
                    )
                }
                None => {
                    let why = "a part of it lacks the name of its database";
                    (only.ok_or_else(|| error(why))?.clone(), part)
                }
            };
            let why = "write NAME:TXID/CHECKSUM, the TXID as 16 hexadecimal digits";
            let pos = Seen::parse(pos).ok_or_else(|| error(why))?;
            if seen.insert(name, pos).is_some() {
                return Err(error("it names a database twice"));
            }
        }
        Ok(Token { named: seen, rest })
    }

    /// Of one database.
    #[must_use]
    pub fn of(db: DbName, seen: Seen) -> Token {
        Token {
            named: BTreeMap::from([(db, seen)]),
            rest: None,
        }
    }

    /// Takes what is later in `other`.
    pub fn merge(&mut self, other: Token) {
        self.rest = self.rest.max(other.rest);
        for (db, seen) in other.named {
            self.advance(db, seen);
        }
    }

    /// Takes a position, unless there is a later one.
    pub fn advance(&mut self, db: DbName, seen: Seen) {
        match self.named.entry(db) {
            std::collections::btree_map::Entry::Vacant(entry) => drop(entry.insert(seen)),
            std::collections::btree_map::Entry::Occupied(mut entry) => {
                let old = entry.get_mut();
                // The same transaction, by whoever knows more about it.
                if seen.is_after(old) || (seen.txid == old.txid && !old.is_after(&seen)) {
                    *old = seen;
                }
            }
        }
    }

    /// Takes a position, whatever it was before.
    pub fn set(&mut self, db: DbName, seen: Seen) {
        self.named.insert(db, seen);
    }

    /// Keeps the databases for which `keep` says so.
    pub fn retain(&mut self, mut keep: impl FnMut(&DbName, &Seen) -> bool) {
        self.named.retain(|db, seen| keep(db, seen));
    }

    /// What is known of a database.
    #[must_use]
    pub fn get(&self, db: &DbName) -> Option<&Seen> {
        self.named.get(db)
    }

    /// Returns whether it names a database at this position, or at a later one.
    pub(super) fn has(&self, db: &DbName, seen: &Seen) -> bool {
        self.get(db).is_some_and(|there| !seen.is_after(there))
    }

    /// All of it.
    pub fn iter(&self) -> impl Iterator<Item = (&DbName, &Seen)> {
        self.named.iter()
    }

    /// Whether some of it was committed after an epoch.
    #[must_use]
    pub fn is_newer_than(&self, leased_epoch: u64) -> bool {
        let is_newer = |seen: &Seen| seen.epoch.is_some_and(|epoch| epoch > leased_epoch);
        self.named.values().any(is_newer) || self.rest.is_some_and(|rest| rest.epoch > leased_epoch)
    }

    /// Whether it is about nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.named.is_empty() && self.rest.is_none()
    }

    /// How many databases it is about.
    #[must_use]
    pub fn len(&self) -> usize {
        self.named.len()
    }

    /// Writes all of it.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = String::with_capacity(64 * self.named.len());
        if let Some(rest) = self.rest {
            let _ = write!(text, "{REST}{rest}");
        }
        for (db, seen) in &self.named {
            if !text.is_empty() {
                text.push('~');
            }
            encode(db.as_str(), &mut text);
            text.push(':');
            seen.write(&mut text);
        }
        text
    }

    /// Takes out the databases that moved longest ago, if the text would exceed [`ISSUED_LEN`].
    /// Returns them, and leaves room for the moment that has to cover them.
    pub(super) fn shorten(
        &mut self,
        shown: &DatabaseFilter,
        moved_at: impl Fn(&DbName, &Seen) -> i64,
    ) -> Token {
        let mut left_out = Token::default();
        if self.text_len(shown) <= ISSUED_LEN {
            return left_out;
        }
        let part = |(db, seen): (&DbName, &Seen)| {
            (
                Reverse(moved_at(db, seen)),
                db.clone(),
                part_len(shown, db, seen),
            )
        };
        let mut parts = Vec::from_iter(self.named.iter().map(part));
        parts.sort_unstable();
        let mut len = REST_LEN;
        for (_, db, part_len) in parts {
            len += 1 + part_len;
            if len > ISSUED_LEN {
                left_out.named.extend(self.named.remove_entry(&db));
            }
        }
        left_out
    }

    /// Returns the length of its text, with aliases.
    fn text_len(&self, shown: &DatabaseFilter) -> usize {
        let parts = self
            .named
            .iter()
            .map(|(db, seen)| part_len(shown, db, seen));
        let lens = parts.chain(self.rest.map(|_| REST_LEN));
        lens.map(|len| len + 1).sum::<usize>().saturating_sub(1)
    }
}

/// Returns whether a text is a position without the name of its database, as LiteFS writes it.
pub(super) fn is_nameless(text: &str) -> bool {
    Seen::parse(text).is_some()
}

/// Returns the length of the part for one database.
fn part_len(shown: &DatabaseFilter, db: &DbName, seen: &Seen) -> usize {
    let name_len = match is_shown(shown, db) {
        true => utf8_percent_encode(db.as_str(), ESCAPED)
            .map(str::len)
            .sum(),
        false => ALIAS_LEN,
    };
    let checksum_len = seen.checksum.map_or(0, |_| 1 + 16);
    let epoch_len = (seen.epoch).map_or(0, |epoch| 1 + hex_len(epoch) as usize);
    name_len + 1 + 16 + checksum_len + epoch_len
}

fn hex_len(number: u64) -> u32 {
    number.max(1).ilog(16) + 1
}

/// Writes the last digits of a number. Each response has a token, and `write!` pads slowly.
fn add_hex(text: &mut String, number: u64, digit_count: u32) {
    let digit =
        |index: u32| char::from(b"0123456789abcdef"[((number >> (4 * index)) % 16) as usize]);
    text.extend((0..digit_count).rev().map(digit));
}

/// Writes a name so that a cookie can carry it, and no part of it looks like what stands between.
pub(super) fn encode(name: &str, text: &mut String) {
    text.extend(utf8_percent_encode(name, ESCAPED));
}

/// Decodes a name that `encode` wrote. Returns `None` if a `%` is not followed by two hex digits,
/// although `percent_decode_str` would accept that.
pub(super) fn decode(text: &str) -> Option<String> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let name = percent_decode_str(text).decode_utf8().ok()?;
    (text.split('%').skip(1).all(is_escape)).then(|| name.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alias::Key;
    use proptest::prelude::*;

    fn db(name: &str) -> DbName {
        name.parse().unwrap()
    }

    #[test]
    fn a_name_is_escaped_and_a_broken_escape_is_refused() {
        let mut text = String::new();
        encode("a-b_c/é~%.db", &mut text);
        assert_eq!(text, "a-b_c/%C3%A9%7E%25.db");
        assert_eq!(decode(&text).as_deref(), Some("a-b_c/é~%.db"));
        for broken in ["%", "a%4", "%%41", "%4g", "%ff"] {
            assert_eq!(decode(broken), None, "{broken}");
        }
    }

    fn seen(txid: u64, checksum: u64, epoch: u64) -> Seen {
        Seen {
            txid: Txid(txid),
            checksum: Some(Checksum::new(checksum)),
            epoch: Some(epoch),
        }
    }

    fn at(txid: u64, checksum: u64, epoch: u64) -> DbProgress {
        DbProgress {
            pos: Pos {
                txid: Txid(txid),
                post_apply_checksum: Checksum::new(checksum),
            },
            epoch,
            timestamp_ms: 0,
        }
    }

    #[test]
    fn tokens_parse_and_print() {
        let text = "a%20b.db:000000000000001f/8000000000000005@3~t/7.db:0000000000000002";
        let token = Token::parse(text, None).unwrap();
        assert_eq!(token.get(&db("a b.db")), Some(&seen(31, 5, 3)));
        assert_eq!(token.to_text(), text);
        let of_litefs = Token::parse("000000000000001f", Some(&db("app.db"))).unwrap();
        let bare = of_litefs.get(&db("app.db")).unwrap();
        assert_eq!(
            (bare.txid, bare.checksum, bare.epoch),
            (Txid(31), None, None)
        );
        let pos = Token::parse("000000000000001f/8000000000000005", Some(&db("app.db")));
        assert_eq!(
            pos.unwrap().to_text(),
            "app.db:000000000000001f/8000000000000005"
        );
    }

    #[test]
    fn order_of_texts_is_order_of_positions() {
        let text = |txid| Token::of(db("a"), seen(txid, 1, 1)).to_text();
        assert!(text(0xf) < text(0x10) && text(0xffff) < text(0x1_0000));
    }

    #[test]
    fn what_is_no_token_is_refused() {
        let app = db("app.db");
        let long = "a".repeat(MAX_LEN + 1);
        let many = ["x:0000000000000001"; 2].join("~");
        let most: Vec<String> = (0..41).map(|i| format!("d{i}:0000000000000001")).collect();
        let most = most.join("~");
        for bad in [
            "",
            "1f",
            "~",
            ":",
            "a:",
            "a:1",
            "*:1/2",
            ":0000000000000001",
            "../x:0000000000000001",
            "a:000000000000000g",
            "a:0000000000000001@",
            "a:0000000000000001@zz",
            "a:0000000000000001@00000000000000001",
            "a:0000000000000001/1",
            "a%:0000000000000001",
            "a%zz:0000000000000001",
            "a%ff:0000000000000001",
            "%00:0000000000000001",
            "a:0000000000000001~",
            "+000000000000001",
            "-000000000000001",
            "a:0000000000000001;",
            &long,
            &many,
            &most,
        ] {
            assert!(Token::parse(bad, Some(&app)).is_err(), "{bad}");
        }
        assert!(Token::parse("000000000000001f", None).is_err());
        let most_there_are = (0..40).map(|i| format!("d{i}:0000000000000001"));
        assert!(Token::parse(&most_there_are.collect::<Vec<_>>().join("~"), None).is_ok());
    }

    #[test]
    fn what_a_node_has() {
        for (token, here, want) in [
            (seen(5, 1, 1), at(5, 1, 1), true),
            (seen(5, 1, 1), at(6, 2, 1), true),
            (seen(5, 1, 1), at(4, 2, 1), false),
            // Another history of the same epoch.
            (seen(5, 1, 1), at(5, 2, 1), false),
            // A later epoch has all that is left of an earlier one, though it be less.
            (seen(5, 1, 1), at(3, 2, 2), true),
            // A diverged history of an earlier epoch does not count, even if it is longer.
            (seen(5, 1, 2), at(9, 2, 1), false),
            // The same position, whatever a snapshot said of its epoch.
            (seen(5, 1, 2), at(5, 1, 1), true),
        ] {
            assert_eq!(token.is_in(&here), want, "{token:?} {here:?}");
        }
        let of_litefs = Seen {
            txid: Txid(5),
            checksum: None,
            epoch: None,
        };
        assert!(of_litefs.is_in(&at(5, 9, 9)) && of_litefs.is_in(&at(6, 9, 1)));
        assert!(!of_litefs.is_in(&at(4, 9, 9)));
    }

    #[test]
    fn what_the_primary_does_not_have_is_lost() {
        for (token, there, want) in [
            (seen(5, 1, 1), seen(5, 1, 1), false),
            (seen(5, 1, 1), seen(4, 1, 1), true),
            (seen(5, 1, 1), seen(5, 2, 1), true),
            (seen(5, 1, 1), seen(3, 1, 2), false),
            // Who says so is of an older epoch.
            (seen(5, 1, 2), seen(4, 1, 1), false),
        ] {
            assert_eq!(token.is_lost(&there), want, "{token:?} {there:?}");
        }
    }

    #[test]
    fn merging_keeps_what_is_later() {
        let mut token = Token::of(db("a"), seen(5, 1, 1));
        token.merge(Token::of(db("a"), seen(4, 2, 1)));
        assert_eq!(token.get(&db("a")), Some(&seen(5, 1, 1)));
        token.merge(Token::of(db("a"), seen(4, 2, 2)));
        assert_eq!(token.get(&db("a")), Some(&seen(4, 2, 2)));
        token.merge(Token::of(db("b"), seen(1, 1, 1)));
        assert_eq!(token.len(), 2);
        token.set(db("a"), seen(1, 1, 1));
        assert_eq!(token.get(&db("a")), Some(&seen(1, 1, 1)));
    }

    #[test]
    fn a_text_that_would_be_too_long_has_the_databases_that_moved_last() {
        for (name_len, count) in [(1, 6), (200, 6)] {
            let mut token = Token::default();
            for i in 0..60 {
                token.set(
                    db(&format!("{}{i:02}", "n".repeat(name_len))),
                    seen(i, i, i),
                );
            }
            let all = token.clone();
            let shown = DatabaseFilter::default();
            let left_out = token.shorten(&shown, |_, seen| i64::try_from(seen.txid.0).unwrap());
            assert_eq!(left_out.len(), 60 - count);
            token.rest = Some(Moment::now(3));
            assert!(Key::of(None).hide(&token, &shown).to_text().len() <= ISSUED_LEN);
            let text = token.to_text();
            // An earlier release reads the moment as a database.
            assert!(Token::parse(&text.replace('*', "%2A"), None).is_ok());
            assert_eq!(Token::parse(&text, None).unwrap(), token);
            let last: Vec<_> = all.iter().skip(60 - count).collect();
            assert_eq!(token.iter().collect::<Vec<_>>(), last);
        }
    }

    proptest! {
        #[test]
        fn any_text_is_read_without_harm(text in "\\PC{0,80}") {
            let _ = Token::parse(&text, Some(&db("a")));
        }

        #[test]
        fn what_is_written_is_read_again(name in "[^\u{0}/.]{1,20}", txid: u64, sum: u64, epoch: u64) {
            let token = Token::of(db(&name), seen(txid, sum, epoch));
            let text = token.to_text();
            let is_cookie = |b: u8| b.is_ascii_graphic() && !b"\",;\\".contains(&b);
            prop_assert!(text.bytes().all(is_cookie));
            prop_assert_eq!(Token::parse(&text, None).unwrap(), token);
        }

        #[test]
        fn the_counted_length_is_that_of_the_text(
            parts in prop::collection::vec(("[^\u{0}/.]{1,20}", any::<(u64, Option<u64>, Option<u64>)>(), 0..64), 0..12),
            rest: Option<u64>,
        ) {
            let mut token = Token { rest: rest.map(Moment::end_of), ..Token::default() };
            for (name, (txid, sum, epoch), shift) in parts {
                let (checksum, epoch) = (sum.map(Checksum::new), epoch.map(|it| it >> shift));
                token.set(db(&name), Seen { txid: Txid(txid), checksum, epoch });
            }
            let first = token.iter().take(2).filter_map(|(db, _)| db.as_str().parse().ok());
            let shown = DatabaseFilter::new(first.collect());
            let text = Key::of(None).hide(&token, &shown).to_text();
            prop_assert_eq!(token.text_len(&shown), text.len());
        }
    }
}
