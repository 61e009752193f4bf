//! Splits lines into words, as a shell or a Dockerfile does.

/// Variables with their values. A later entry wins.
pub(crate) type Env = [(String, String)];

/// Returns the arguments that run a shell's command line, with as little shell as possible.
///
/// A shell that stays between litefs and the program would keep SIGTERM for itself. `shell` is
/// the Dockerfile's `SHELL`, or empty.
#[must_use]
pub fn of_shell_line(line: &str, shell: &[String]) -> Vec<String> {
    let first = line.split_whitespace().next().unwrap_or_default();
    let is_builtin = ["exec", "cd", "set", "export", ".", "source"].contains(&first);
    let is_program = !is_builtin && !first.contains('=');
    let is_simple = is_program && !line.contains([';', '&', '|', '(', '\n']);
    let is_plain = is_simple && !line.contains(['$', '`', '<', '>', '*', '?', '~', '{']);
    if let Some(words) = shlex::split(line)
        && (is_plain || (is_program && crate::quote::shell_line(&words) == line))
    {
        return words;
    }
    let mut words = match shell {
        [] => vec!["/bin/sh".to_owned(), "-c".to_owned()],
        _ => shell.to_vec(),
    };
    words.push(format!("{}{line}", if is_simple { "exec " } else { "" }));
    words
}

/// Splits a script into the words of its commands. An operator outside quotes ends a word.
pub(crate) fn of_script(script: &str) -> Vec<String> {
    let (mut quote, mut is_escaped) = (None, false);
    let spaced = script.chars().map(|c| {
        match (quote, c) {
            _ if std::mem::take(&mut is_escaped) => {}
            (None | Some('"'), '\\') => is_escaped = true,
            (None, '\'' | '"') => quote = Some(c),
            (None, ';' | '&' | '|' | '(' | ')' | '<' | '>') => return ' ',
            _ => quote = quote.filter(|open| *open != c),
        }
        c
    });
    shlex::split(&String::from_iter(spaced)).unwrap_or_default()
}

/// Splits the arguments of a Dockerfile's instruction, removes quotes and expands variables.
pub(crate) fn of_instruction(line: &str, escape: char, env: &Env) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        if c.is_whitespace() && quote.is_none() {
            words.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        match (quote, c) {
            (Some(open), _) if open == c => quote = None,
            (Some('\''), _) => word.push(c),
            (None, '\'' | '"') => quote = Some(c),
            _ if c == escape => word.extend(chars.next()),
            (_, '$') => {
                let (value, rest) = variable(chars.as_str(), env);
                word.push_str(&value);
                chars = rest.chars();
            }
            _ => word.push(c),
        }
    }
    words.extend(word);
    words
}

/// Replaces `$NAME`, `${NAME}` and `${NAME:-DEFAULT}`. An unknown variable stays as it is.
pub(crate) fn expand(text: &str, env: &Env) -> String {
    let (mut out, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('$') {
        let (value, tail) = variable(after, env);
        out.extend([before, &value]);
        rest = tail;
    }
    out + rest
}

/// Reads the variable after a `$`. Returns its value, and the text after it.
fn variable<'t>(text: &'t str, env: &Env) -> (String, &'t str) {
    /// Values that double on each line would otherwise fill the memory.
    const MAX_VALUE_LEN: usize = 4096;
    let braced = text.strip_prefix('{').and_then(|text| text.split_once('}'));
    let name_len = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let (inner, rest) = braced.unwrap_or(text.split_at(name_len.unwrap_or(text.len())));
    let (name, default) = match inner.split_once(":-") {
        Some((name, default)) => (name, Some(default)),
        None => (inner, None),
    };
    let known = env.iter().rfind(|(known, _)| known == name);
    let value = known.map(|(_, value)| value.as_str()).or(default);
    match value.filter(|value| value.len() <= MAX_VALUE_LEN) {
        Some(value) => (value.to_owned(), rest),
        None => (format!("${}", &text[..text.len() - rest.len()]), rest),
    }
}

/// Reads the port at the end of `3000`, `HOST:3000` or `80:3000/tcp`.
pub(crate) fn port(address: &str) -> Option<u16> {
    let last = address.rsplit(':').next()?;
    last.trim_end_matches("/tcp").parse().ok()
}

/// Reads a duration of Go or systemd, such as `90`, `1m30s` or `5min`, in whole seconds.
pub(crate) fn seconds(text: &str) -> Option<u64> {
    let mut text = text.replace([' ', '"', '\''], "");
    if text.ends_with(|c: char| c.is_ascii_digit()) {
        text.push('s');
    }
    // humantime panics on a sum of 2^64 seconds, which takes a longer text.
    let time = (text.len() <= 24).then(|| humantime::parse_duration(&text).ok())??;
    Some(time.as_secs()).filter(|seconds| *seconds > 0)
}
