//! The state that a restore is asked for, and times and TXIDs as people write them.

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};
use litefs_ltx::Txid;

/// A time may be so far ahead of this machine's clock.
const CLOCK_SLACK_MS: i64 = 60_000;
const FORMS: &str = "write it as \"2026-12-01 14:00\", \"2026-12-01T14:00:00Z\", \"14:00\", \
    \"yesterday 14:00\" or \"5 minutes ago\"";

/// A state of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The newest state.
    Newest,
    /// The state after this transaction.
    Txid(Txid),
    /// The state after the last commit up to this time, in milliseconds since 1970.
    Time(i64),
}

/// Reads a TXID: 16 hex digits as in a `-pos` file, with or without the checksum, or else a decimal
/// number.
///
/// # Errors
/// The text is neither.
pub fn parse_txid(text: &str) -> Result<Txid, String> {
    let text = text.trim();
    let digits = text.split_once('/').map_or(text, |(txid, _)| txid);
    let number = u64::from_str_radix(digits, if digits.len() == 16 { 16 } else { 10 });
    // Hex digits of which a zero is lost must not pass for a decimal number.
    let is_clear = digits.len() == 16 || !digits.starts_with('0');
    number.ok().filter(|n| *n > 0 && is_clear).map(Txid).ok_or_else(|| {
        "this is no TXID: write 16 hex digits, as `litefs backup list` shows them, or a decimal \
         number from 1"
            .to_owned()
    })
}

/// Formats a time in UTC, in a form that [`Moment::parse`] reads.
#[must_use]
pub fn show_time(ms: i64) -> String {
    Timestamp::from_millisecond(ms).map_or_else(|_| format!("{ms} ms"), |at| format!("{at:.3}"))
}

/// A time that a person has written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moment {
    /// Milliseconds since 1970.
    pub ms: i64,
    /// The time zone that was assumed, if the text has none.
    pub assumed_zone: Option<String>,
}

impl Moment {
    /// Reads a time that is not after `now_ms`. The default zone is that of this machine.
    ///
    /// # Errors
    /// The text is no time, names two, or names one in the future.
    pub fn parse(text: &str, now_ms: i64) -> Result<Moment, String> {
        Moment::parse_in(
            text,
            now_ms,
            &TimeZone::try_system().unwrap_or(TimeZone::UTC),
        )
    }

    pub(crate) fn parse_in(text: &str, now_ms: i64, zone: &TimeZone) -> Result<Moment, String> {
        let now = Timestamp::from_millisecond(now_ms).map_err(|error| error.to_string())?;
        let words = Vec::from_iter(text.split_whitespace());
        let exact = relative(&words, now, zone).or_else(|| with_offset(&words));
        let (at, assumed_zone) = match exact {
            Some(at) => (at, None),
            None => civil(&words, now, zone)?,
        };
        let ms = at.as_millisecond();
        if ms > now_ms + CLOCK_SLACK_MS {
            let zone = assumed_zone.map_or_else(String::new, |zone| format!(" in {zone}"));
            return Err(format!(
                "this time{zone} is in the future: it is {} now. Add the zone that you mean, such \
                 as UTC, +01:00 or Europe/Berlin",
                show_time(now_ms)
            ));
        }
        Ok(Moment { ms, assumed_zone })
    }
}

/// Reads "now", "5 minutes ago", "an hour ago" and "1h30m ago".
fn relative(words: &[&str], now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
    let text = words.join(" ").to_ascii_lowercase();
    if text == "now" {
        return Some(now);
    }
    let length = text.strip_suffix(" ago")?;
    let one = length.strip_prefix("an ").or(length.strip_prefix("a "));
    let span: Span = (one
        .map_or(length.to_owned(), |unit| format!("1 {unit}"))
        .parse())
    .ok()?;
    let then = now.to_zoned_datetime(zone.clone()).checked_sub(span.abs());
    then.ok().map(|then| then.timestamp())
}

/// Reads RFC 3339, also with a blank before the offset.
fn with_offset(words: &[&str]) -> Option<Timestamp> {
    match words {
        [date, time, offset] => format!("{date} {time}{offset}").parse().ok(),
        [date, time] if date.contains(['T', 't']) => format!("{date}{time}").parse().ok(),
        _ => words.join(" ").parse().ok(),
    }
}

/// Reads a day, a time of day or both, and perhaps the name of a zone.
fn civil(
    words: &[&str],
    now: Timestamp,
    default_zone: &TimeZone,
) -> Result<(Timestamp, Option<String>), String> {
    let named = words.split_last().and_then(|(last, rest)| {
        let is_utc = ["utc", "gmt", "z"].contains(&last.to_ascii_lowercase().as_str());
        let zone = is_utc.then_some(TimeZone::UTC);
        // A short name such as EST is a fixed offset in the database, and wrong in summer.
        let zone = zone.or_else(|| TimeZone::get(last).ok().filter(|_| last.contains('/')));
        Some((zone?, rest))
    });
    let (zone, words) = named.clone().unwrap_or((default_zone.clone(), words));
    let today = now.to_zoned_datetime(zone.clone()).date();
    let day = |word: &str| match word.to_ascii_lowercase().as_str() {
        "today" => Some(today),
        "yesterday" => today.yesterday().ok(),
        _ => word.parse::<Date>().ok().filter(|_| word.len() == 10),
    };
    let time = |word: &str| {
        let is_plain = word.contains(':') && !word.contains(['-', '+', '[']);
        let zero = if word.find(':') == Some(1) { "0" } else { "" };
        format!("{zero}{word}").parse().ok().filter(|_| is_plain)
    };
    let on = |day: Option<Date>, time: Option<Time>| Some(DateTime::from_parts(day?, time?));
    let found = match words {
        [word] => (on(day(word), Some(Time::midnight())))
            .or_else(|| on(Some(today), time(word)))
            .or_else(|| {
                word.split_once(['T', 't'])
                    .and_then(|(d, t)| on(day(d), time(t)))
            }),
        [first, second] => on(day(first), time(second)),
        _ => None,
    };
    let found = found.ok_or_else(|| format!("this is no time: {FORMS}"))?;
    let at = (zone.to_ambiguous_timestamp(found).unambiguous()).map_err(|_| {
        "the clocks were changed at this time, so it is not clear: add an offset, such as +01:00"
    })?;
    let offset = zone.to_offset(at);
    let name = match zone.iana_name() {
        Some("UTC" | "Etc/UTC") => "UTC".to_owned(),
        Some(name) => format!("{name} (UTC{offset})"),
        None => format!("UTC{offset}"),
    };
    Ok((at, named.is_none().then_some(name)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(text: &str) -> Result<Moment, String> {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now: Timestamp = "2026-12-02T10:00:00Z".parse().unwrap();
        Moment::parse_in(text, now.as_millisecond(), &berlin)
    }

    #[test]
    fn times_are_read_as_people_write_them() {
        for (text, want, is_assumed) in [
            ("2026-12-01 14:00", "2026-12-01T13:00:00.000Z", true),
            (" 2026-07-01T14:00:05 ", "2026-07-01T12:00:05.000Z", true),
            ("2026-12-01", "2026-11-30T23:00:00.000Z", true),
            ("9:30", "2026-12-02T08:30:00.000Z", true),
            ("Yesterday 23:15", "2026-12-01T22:15:00.000Z", true),
            ("2026-12-01 14:00 utc", "2026-12-01T14:00:00.000Z", false),
            ("2026-12-01 14:00 +05:30", "2026-12-01T08:30:00.000Z", false),
            ("2026-12-01 14:00 -0500", "2026-12-01T19:00:00.000Z", false),
            ("2026-12-01T14:00:00.25Z", "2026-12-01T14:00:00.250Z", false),
            ("5 Minutes ago", "2026-12-02T09:55:00.000Z", false),
            ("an hour ago", "2026-12-02T09:00:00.000Z", false),
            ("1h30m ago", "2026-12-02T08:30:00.000Z", false),
            ("2 days ago", "2026-11-30T10:00:00.000Z", false),
            ("now", "2026-12-02T10:00:00.000Z", false),
        ] {
            let found = read(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(show_time(found.ms), want, "{text}");
            assert_eq!(found.assumed_zone.is_some(), is_assumed, "{text}");
        }
    }

    #[test]
    fn a_time_that_is_unclear_or_in_the_future_is_refused() {
        for (text, why) in [
            ("2026-10-25 02:30", "clocks were changed"),
            ("14:00", "in the future"),
            ("12/01/2026 14:00", "no time"),
            ("2026-12-01 2:00 pm", "no time"),
            ("2026-12-01 14:00 EST", "no time"),
            ("5 minutes", "no time"),
            ("", "no time"),
        ] {
            assert!(read(text).is_err_and(|e| e.contains(why)), "{text}");
        }
    }

    #[test]
    fn sixteen_digits_are_hex_and_fewer_are_decimal() {
        for text in [
            "16",
            "0000000000000010",
            "0000000000000010/8000000000000001",
        ] {
            assert_eq!(parse_txid(text), Ok(Txid(16)));
        }
        assert!(
            ["0", "010", "1a", "-1", ""]
                .map(parse_txid)
                .iter()
                .all(Result::is_err)
        );
    }

    proptest! {
        #[test]
        fn a_time_that_was_shown_is_read_again(ms in 0..1_796_000_000_000_i64) {
            prop_assert_eq!(read(&show_time(ms)).map(|moment| moment.ms), Ok(ms));
        }

        #[test]
        fn no_text_gives_a_time_in_the_future(text in "[-0-9T:+ Zagodhmy/.]{0,30}") {
            let now_ms = read("now").unwrap().ms;
            prop_assert!(read(&text).map_or(0, |moment| moment.ms) <= now_ms + CLOCK_SLACK_MS);
        }
    }
}
