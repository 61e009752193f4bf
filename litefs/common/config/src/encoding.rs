//! Decodes a text file as editors save it: UTF-8, or UTF-16 with a byte order mark.

use super::ConfigError;

/// Returns the text of a file, without byte order marks.
pub fn decode(bytes: &[u8]) -> Result<String, ConfigError> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    // UTF-16 without a mark, UTF-32 and binary files can decode, but they contain NUL.
    let is_wrong = |c| c == '\0' || is_malformed && c == char::REPLACEMENT_CHARACTER;
    if let Some((valid, _)) = text.split_once(is_wrong) {
        let line = valid.matches('\n').count() + 1;
        return Err(ConfigError::Encoding { line });
    }
    // A list of secrets or keys may be several files that `cat` has joined.
    Ok(text.replace("\n\u{feff}", "\n"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::{Env, Overrides, load};

    /// The four ways to save a text.
    fn encodings(text: &str) -> [Vec<u8>; 4] {
        let marked = format!("\u{feff}{text}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        [
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
            marked.as_bytes().into(),
            text.into(),
        ]
    }

    #[test]
    fn joined_files_lose_all_their_marks() {
        let joined = "\u{feff}new\r\n\u{feff}old\r\n";
        assert_eq!(decode(joined.as_bytes()).unwrap(), "new\r\nold\r\n");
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
        for (bytes, line) in [(latin1, 2), (utf32, 1), (truncated, 2), (b"a\0", 1)] {
            assert_eq!(
                decode(bytes).unwrap_err().to_string(),
                format!("line {line}: the text is not UTF-8: save the file as UTF-8")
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
