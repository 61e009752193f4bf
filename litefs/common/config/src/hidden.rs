//! Keeps the values of variables out of messages. They may be secrets, and logs are kept elsewhere.

use super::{ConfigError, Env};

/// A shorter value may be any word of a message.
const MIN_LEN: usize = 6;
/// The same for a piece of a value, and for a variable that the file need not name.
const MIN_PIECE_LEN: usize = 16;

impl Env {
    /// Puts the names of variables in place of their values, in a message about a setting.
    #[must_use]
    pub fn hide(&self, message: &str) -> String {
        let is_path = |value: &str| value.starts_with('/') && std::path::Path::new(value).exists();
        self.hide_some(message, |_, value| {
            value.len() >= MIN_PIECE_LEN && !is_path(value)
        })
    }

    fn hide_some(&self, message: &str, is_secret: impl Fn(&str, &str) -> bool) -> String {
        let mut forms = Vec::new();
        for (name, value) in self.all().filter(|(name, value)| is_secret(name, value)) {
            // YAML and a shell split a value at these.
            let pieces = value.split(|c: char| c.is_whitespace() || "\"'\\:,#[]{}".contains(c));
            let pieces = pieces.filter(|piece| piece.len() >= MIN_PIECE_LEN);
            forms.extend(pieces.chain([value]).map(|form| (form.to_owned(), name)));
            forms.push((value.escape_debug().to_string(), name));
        }
        forms.sort_by_key(|(form, name)| (std::cmp::Reverse(form.len()), *name));
        forms.iter().fold(message.to_owned(), |text, (form, name)| {
            text.replace(form, &format!("${{{name}}}"))
        })
    }
}

impl ConfigError {
    /// Hides the long values of this process's variables.
    #[must_use]
    pub fn without_secrets(mut self) -> ConfigError {
        let env = Env::from_process();
        self.edit(&|text| env.hide(text));
        self
    }

    /// Hides the values of the variables that `file` names.
    pub(crate) fn hide(&mut self, file: &str, env: &Env) {
        let is_secret = |name: &str, value: &str| {
            let names_it = |line: &str| line.contains('$') && line.contains(name);
            value.len() >= MIN_LEN && file.lines().any(names_it)
        };
        self.edit(&|text| env.hide_some(text, is_secret));
    }

    fn edit(&mut self, change: &dyn Fn(&str) -> String) {
        match self {
            Self::Yaml { problem: text, .. }
            | Self::UnknownKey { key: text, .. }
            | Self::Setting { problem: text, .. } => *text = change(text),
            Self::ForLiteFs { changes } => changes.iter_mut().for_each(|it| it.edit(change)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Env, Overrides, parse};

    #[test]
    fn no_error_repeats_the_value_of_a_variable() {
        const SECRET: &str = "s3cr3tS3cr3tS3cr3t";
        for value in [SECRET.to_owned(), format!("a\"b: {SECRET} #c")] {
            let env = Env::new([("KEY".to_owned(), value)], "a".to_owned());
            for line in [
                "incidents: 'http://a/${KEY}'",
                "security: '$KEY'",
                "exec: 'app --key ${KEY} \"x\\'",
                "durability: '${KEY}'",
                "'${KEY}': 1",
                "http: {addr: '${KEY}'}",
            ] {
                let text = format!("lease: {{type: raft}}\n{line}");
                let error = parse(&text, &Overrides::default(), &env).unwrap_err();
                assert!(!error.to_string().contains(SECRET), "{error}");
            }
            assert_eq!(env.hide(&format!("/app/{SECRET}: no")), "/app/${KEY}: no");
        }
    }
}
