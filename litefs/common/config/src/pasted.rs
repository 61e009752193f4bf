//! Names the characters that come along when a configuration is copied from a page or a chat.

use super::ConfigError;

/// Returns the name of a character that is pasted by mistake, and what was meant.
fn stray(c: char) -> Option<(&'static str, &'static str)> {
    Some(match c {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => ("a no-break space", " "),
        '\u{2000}'..='\u{200a}' | '\u{3000}' => ("a typographic space", " "),
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}' => {
            ("an invisible character", "")
        }
        '\u{201c}'..='\u{201e}' => ("a curly quote", "\""),
        '\u{2018}' | '\u{2019}' => ("a curly quote", "'"),
        '\u{2013}' | '\u{2014}' => ("a long dash", "-"),
        _ => return None,
    })
}

/// Returns what is wrong with a line and its remedy, and the line without that.
fn clean(line: &str) -> Option<(String, String)> {
    if line.starts_with("```") || line.starts_with("~~~") {
        let cause = "a Markdown fence is not part of the file: remove this line";
        return Some((cause.to_owned(), String::new()));
    }
    let mut code = line
        .trim_start_matches(' ')
        .chars()
        .take_while(|c| *c != '#');
    let (c, (name, meant)) = code.find_map(|c| Some((c, stray(c)?)))?;
    let remedy = match meant {
        "" => "remove it".to_owned(),
        " " => "type an ordinary space in its place".to_owned(),
        _ => format!("type {meant} in its place"),
    };
    let cleaned = line
        .chars()
        .map(|c| stray(c).map_or_else(|| c.into(), |(_, s)| s.to_owned()));
    Some((
        format!("{name} (U+{:04X}): {remedy}", u32::from(c)),
        cleaned.collect(),
    ))
}

/// Parses a text. If that fails, and pasted characters make a difference, the error names the first.
pub(super) fn parse_or_blame<T>(
    text: &str,
    parse: impl Fn(&str) -> Result<T, ConfigError>,
) -> Result<T, ConfigError> {
    parse(text).map_err(|error| {
        let mut strays = text
            .lines()
            .zip(1..)
            .filter_map(|(line, no)| Some((no, clean(line)?.0)));
        let Some((line, cause)) = strays.next() else {
            return error;
        };
        let cleaned = text
            .lines()
            .map(|line| clean(line).map_or_else(|| line.into(), |(_, s)| s));
        match parse(&Vec::from_iter(cleaned).join("\n")) {
            Err(same) if same.to_string() == error.to_string() => error,
            _ => ConfigError::Pasted { line, cause },
        }
    })
}

#[cfg(test)]
mod tests {
    use crate::{Env, Overrides, Resolved, parse};

    fn parsed(text: &str) -> Result<Resolved, String> {
        let env = Env::new([], "box".to_owned());
        parse(text, &Overrides::default(), &env).map_err(|error| error.to_string())
    }

    #[test]
    fn a_pasted_character_is_named_with_its_line() {
        for (text, begin) in [
            (
                "```yaml\nlease:\n  type: raft\n```\n",
                "line 1: a Markdown fence",
            ),
            ("lease:\n  type: raft\n```\n", "line 3: a Markdown fence"),
            (
                "lease:\n\u{a0} type: raft\n",
                "line 2: a no-break space (U+00A0)",
            ),
            ("lease:\n  type:\u{a0}raft\n", "line 2: a no-break space"),
            (
                "# a\u{a0}b\nlease:\n  type: raft\u{a0}\n",
                "line 3: a no-break space",
            ),
            (
                "lease:\n  type: \u{201c}raft\u{201d}\n",
                "line 2: a curly quote",
            ),
            (
                "lease:\n  ty\u{200b}pe: raft\n",
                "line 2: an invisible character",
            ),
            (
                "exec: echo a\u{a0}b\nlease: {tpye: raft}\n",
                "line 2: unknown key",
            ),
        ] {
            let error = parsed(text).unwrap_err();
            assert!(error.starts_with(begin), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_number_in_quotes_is_that_number() {
        let text = "lease: {type: raft, priority: '7'}\nfuse: {threads: \"2\"}";
        let plain = text.replace("'7'", "7").replace("\"2\"", "0x2");
        assert_eq!(parsed(text).unwrap(), parsed(&plain).unwrap());
        let error = parsed(&text.replace("'7'", "high")).unwrap_err();
        assert_eq!(
            error,
            "line 1: lease.priority: `high` is not a whole number"
        );
    }
}
