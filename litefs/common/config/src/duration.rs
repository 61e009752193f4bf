//! Durations as Go writes them: `10s`, `1m30s`, `250ms`, `1.5h`, `-1s`, `0`. Days too: `30d`.

use super::scalar::from_text;
use std::time::Duration;

/// The longest text that Go prints. humantime panics on a sum of 2^64 seconds, which is longer.
const MAX_LEN: usize = "2562047h47m16.854775807s".len();

/// A signed duration; LiteFS gives "zero or less" a meaning of its own in several keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GoDuration {
    nanos: i64,
}

impl GoDuration {
    /// No time.
    pub const ZERO: GoDuration = GoDuration { nanos: 0 };

    /// The duration, or `None` when it is zero or negative: "off".
    pub fn positive(self) -> Option<Duration> {
        let nanos = u64::try_from(self.nanos).ok()?;
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }
}

/// A text that is not a Go duration.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "`{text}` is not a duration: write a number and a unit (ns, us, ms, s, m, h, d), such as 10s, 1m30s or 250ms"
)]
pub struct DurationError {
    text: String,
}

impl std::str::FromStr for GoDuration {
    type Err = DurationError;

    fn from_str(text: &str) -> Result<Self, DurationError> {
        let error = || DurationError {
            text: text.to_owned(),
        };
        let (negative, unsigned) = match text.strip_prefix('-') {
            Some(rest) => (true, rest),
            None => (false, text.strip_prefix('+').unwrap_or(text)),
        };
        // To humantime `1M` is a month, and its writer may mean a minute.
        if unsigned.len() > MAX_LEN || unsigned.contains('M') {
            return Err(error());
        }
        let time = humantime::parse_duration(unsigned).map_err(|_| error())?;
        let nanos = i64::try_from(time.as_nanos()).map_err(|_| error())?;
        Ok(Self {
            nanos: if negative { -nanos } else { nanos },
        })
    }
}

impl<'de> serde::Deserialize<'de> for GoDuration {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        from_text(deserializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_durations_parse() {
        for (text, nanos) in [
            ("0", 0),
            ("0s", 0),
            ("10s", 10_000_000_000),
            ("1m30s", 90_000_000_000),
            ("250ms", 250_000_000),
            ("10m", 600_000_000_000),
            ("1.5h", 5_400_000_000_000),
            ("0.5s", 500_000_000),
            ("30d", 2_592_000_000_000_000),
            ("1m 30s", 90_000_000_000),
            ("+5s", 5_000_000_000),
            ("-1s", -1_000_000_000),
            ("3us4ns", 3_004),
            ("1µs", 1_000),
            ("2562047h47m16.854775807s", i64::MAX),
            ("9223372036854775807ns", i64::MAX),
        ] {
            assert_eq!(text.parse(), Ok(GoDuration { nanos }), "{text}");
        }
    }

    #[test]
    fn malformed_durations_are_refused() {
        for text in [
            "",
            "10",
            "s",
            ".s",
            ".5s",
            "1.s",
            "1M",
            "18446744073709551615s1000ms",
            "--1s",
            "1..5s",
            "1e3s",
            "-",
            "é",
            "9223372036854775808ns",
            "99999999999999999999999999999999999999999h",
            "1\u{b5}",
        ] {
            assert!(text.parse::<GoDuration>().is_err(), "{text}");
        }
        let error = "10".parse::<GoDuration>().unwrap_err().to_string();
        assert!(
            error.starts_with("`10` is not a duration: write a number and a unit"),
            "{error}"
        );
    }

    #[test]
    fn zero_and_negative_mean_off() {
        assert_eq!(GoDuration { nanos: 0 }.positive(), None);
        assert_eq!(GoDuration { nanos: -1 }.positive(), None);
        assert_eq!(
            GoDuration { nanos: 7 }.positive(),
            Some(Duration::from_nanos(7))
        );
    }
}
