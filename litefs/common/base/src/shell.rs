//! Writes the words of a command that a person pastes into a shell.

use std::fmt::Write as _;

/// Returns text that a POSIX shell reads as this one word.
///
/// The result has no control character, which a terminal would act on, and no backtick, which ends a
/// command in a message.
#[must_use]
pub fn word(text: impl AsRef<std::ffi::OsStr>) -> String {
    let text = text.as_ref();
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"_./:@+,=-".contains(byte);
    match text.to_str() {
        Some(text) if !text.is_empty() && text.as_bytes().iter().all(is_plain) => text.to_owned(),
        Some(text) if !text.contains(|c: char| c.is_control() || c == '`') => {
            format!("'{}'", text.replace('\'', r#"'"'"'"#))
        }
        _ => {
            let bytes = text.as_encoded_bytes();
            // A command substitution drops the line breaks at its end.
            let end_count = bytes.iter().rev().take_while(|it| **it == b'\n').count();
            let mut format = String::new();
            for byte in &bytes[..bytes.len() - end_count] {
                match is_plain(byte) && *byte != b'-' {
                    true => format.push(char::from(*byte)),
                    false => drop(write!(format, "\\{byte:03o}")),
                }
            }
            format!("\"$(printf '{format}')\"{}", r"$'\n'".repeat(end_count))
        }
    }
}

/// Returns a flag with its value, which may begin with a dash.
#[must_use]
pub fn flag(name: &str, value: &str) -> String {
    let between = if value.starts_with('-') { '=' } else { ' ' };
    format!("--{name}{between}{}", word(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_each_word_back_and_runs_nothing() {
        let texts = [
            "",
            "app.db",
            "my app",
            "it's",
            "a\tb",
            "-a\nb",
            "end\n\n",
            "`id`",
            "$(id)",
            "%s\\",
            "~",
            "ü\x1b[2J",
        ];
        let words = Vec::from_iter(texts.iter().map(word)).join(" ");
        assert!(!words.contains(|c: char| c.is_control() || c == '`'));
        let script = format!("printf '%s|' {words}");
        let said = std::process::Command::new("bash")
            .args(["-c", &script])
            .output();
        assert_eq!(
            said.unwrap().stdout,
            format!("{}|", texts.join("|")).as_bytes()
        );
        assert_eq!(flag("db", "-x y"), "--db='-x y'");
    }
}
