//! Decodes a config file as editors save it: UTF-8 or UTF-16, with or without a byte order mark.
//!
//! The first two bytes tell the encoding, as in YAML 1.2, section 5.2 ("Character Encodings").

use super::ConfigError;

/// Returns the text of a config file, without its byte order mark.
pub fn decode(bytes: &[u8]) -> Result<String, ConfigError> {
    let (text, is_complete) = match bytes {
        [0xff, 0xfe, ..] | [_, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, _, ..] => utf16(bytes, u16::from_be_bytes),
        _ => utf8(bytes),
    };
    // UTF-32 and binary files can decode without an error, but they contain NUL.
    let valid = text.split('\0').next().unwrap_or_default();
    if !is_complete || valid.len() < text.len() {
        let line = valid.matches('\n').count() + 1;
        return Err(ConfigError::Encoding { line });
    }
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Returns the text before the first invalid byte, and whether that is the whole input.
fn utf8(bytes: &[u8]) -> (String, bool) {
    let text = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    (text.to_owned(), text.len() == bytes.len())
}

/// Returns the text before the first invalid unit, and whether that is the whole input.
fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> (String, bool) {
    let units = bytes.as_chunks().0.iter().copied().map(unit);
    let text: String = char::decode_utf16(units).map_while(Result::ok).collect();
    let is_complete = text.encode_utf16().count() * 2 == bytes.len();
    (text, is_complete)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::{Env, Overrides, load};

    /// The six ways to save a text.
    fn encodings(text: &str) -> Vec<Vec<u8>> {
        let three = |text: String| {
            let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
            [
                utf16(u16::to_le_bytes),
                utf16(u16::to_be_bytes),
                text.into_bytes(),
            ]
        };
        [three(text.to_owned()), three(format!("\u{feff}{text}"))].concat()
    }

    #[test]
    fn a_file_from_a_windows_editor_loads_in_every_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let env = Env::new([], "box".to_owned());
        for bytes in encodings("data:\r\n  dir: /größe\r\nlease:\r\n  type: static\r\n\r\n") {
            std::fs::write(&file, bytes).unwrap();
            let config = load(Some(file.path()), &Overrides::default(), &env).unwrap();
            assert_eq!(config.data.dir.to_str(), Some("/größe"));
        }
    }

    #[test]
    fn other_encodings_are_refused_with_the_line_and_the_remedy() {
        let latin1 = &b"data:\n  dir: /gr\xf6\xdfe\n"[..];
        let (utf32, truncated) = (b"\xff\xfe\0\0a\0\0\0", b"\xff\xfe\n\0a");
        for (bytes, line) in [(latin1, 2), (utf32, 1), (truncated, 2)] {
            assert_eq!(
                decode(bytes).unwrap_err().to_string(),
                format!(
                    "line {line}: the text is neither UTF-8 nor UTF-16: save the file as UTF-8"
                )
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn any_text_decodes_and_a_truncated_file_gives_a_prefix_or_an_error(text in "#\\PC*") {
            for bytes in encodings(&text) {
                prop_assert_eq!(&decode(&bytes).unwrap(), &text);
                for part in (0..bytes.len()).filter_map(|len| decode(&bytes[..len]).ok()) {
                    prop_assert!(text.starts_with(&part));
                }
            }
        }
    }
}
