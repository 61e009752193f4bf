//! Writes text so that each format reads it back as the same text.

use std::fmt::Write as _;

const OPEN: char = '\u{e000}';
const CLOSE: char = '\u{e001}';

pub(crate) fn unmask_braces(text: &str) -> String {
    text.replace(OPEN, "{").replace(CLOSE, "}")
}

/// In a flow mapping, the braces of `${NAME}` would be YAML's own.
pub(crate) fn mask_braces(text: &str) -> String {
    let mut parts = text.split("${");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |masked, part| match part.split_once('}') {
        Some((inner, rest)) if !inner.contains('\n') => {
            masked + &format!("${OPEN}{inner}{CLOSE}{rest}")
        }
        _ => masked + "${" + part,
    })
}

/// Returns a YAML string in double quotes, on one line.
pub(crate) fn yaml(text: &str) -> String {
    let mut out = String::from('"');
    for c in text.chars() {
        let is_special = matches!(
            c,
            '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        );
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            _ if c.is_control() || is_special => drop(write!(out, "\\u{:04x}", u32::from(c))),
            _ => out.push(c),
        }
    }
    out + "\""
}

/// Returns a YAML string for a reader that expands variables: litefs, Compose or Kubernetes.
pub(crate) fn yaml_unexpanded(text: &str) -> String {
    yaml(&text.replace('$', "$$"))
}

/// Returns one word for a shell. A Dockerfile's `ENV` reads it too, with any escape character.
pub(crate) fn shell(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:@+,=".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r#"'"'"'"#)),
    }
}

pub(crate) fn shell_line(words: &[String]) -> String {
    let words: Vec<String> = words.iter().map(|word| shell(word)).collect();
    words.join(" ")
}

/// Returns a value for `Environment=` of a systemd unit.
pub(crate) fn systemd(text: &str) -> String {
    let text = text.replace('\\', r"\\").replace('"', "\\\"");
    format!("\"{}\"", text.replace('%', "%%"))
}

/// Returns the nearest name that Fly, Compose and Kubernetes all accept.
pub(crate) fn dns_label(text: &str) -> String {
    let text = text.to_ascii_lowercase();
    let text = text.trim_start_matches(|c: char| !c.is_ascii_lowercase());
    let dashed = text.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    match dashed[..dashed.len().min(40)].trim_end_matches('-') {
        "" => "app".to_owned(),
        label => label.to_owned(),
    }
}

/// Replaces each `@name@` of a template. Values are not searched for further names.
pub(crate) fn fill(template: &str, values: &[(&str, &str)]) -> String {
    let (mut out, mut rest) = (String::new(), template);
    while let Some((before, after)) = rest.split_once('@') {
        let (name, tail) = after.split_once('@').unwrap_or_default();
        let value = values.iter().find(|(known, _)| *known == name);
        let (text, tail) = value.map_or(("@", after), |(_, value)| (value, tail));
        out.extend([before, text]);
        rest = tail;
    }
    out + rest
}
