//! Sizes in bytes: `4096`, `16MB` (decimal), `1.5GiB` (binary).

use super::scalar::from_text;

/// The digits of `u64::MAX`. parse-size overflows when it rounds that number up by a further digit.
const MAX_LEN: usize = 20;

/// A number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

/// A text that is not a size.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "`{text}` is not a size: write bytes, such as 4096, 16MB (16,000,000) or 16MiB (16,777,216)"
)]
pub struct SizeError {
    text: String,
}

impl std::str::FromStr for ByteSize {
    type Err = SizeError;

    fn from_str(text: &str) -> Result<Self, SizeError> {
        (text.len() <= MAX_LEN)
            .then(|| parse_size::parse_size(text).ok())
            .flatten()
            .map(Self)
            .ok_or_else(|| SizeError {
                text: text.to_owned(),
            })
    }
}

impl<'de> serde::Deserialize<'de> for ByteSize {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        from_text(deserializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("16MB", 16_000_000),
            ("16 MiB", 16 << 20),
            ("1gib", 1 << 30),
            ("1G", 1_000_000_000),
            ("2TB", 2_000_000_000_000),
            ("512b", 512),
            ("1.5GB", 1_500_000_000),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
    }

    #[test]
    fn malformed_sizes_are_refused() {
        for text in [
            "",
            "MB",
            "-1",
            "1XB",
            "18446744073709551615KB",
            "19EB",
            "184467440737095516159",
            "1é",
        ] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
    }
}
