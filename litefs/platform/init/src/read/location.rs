//! Reads the text by which a program opens a database: a path, or a driver's URL.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

const ENDINGS: [&str; 4] = [".db", ".sqlite", ".sqlite3", ".db3"];
const SCHEMES: [&str; 8] = [
    "sqlite+aiosqlite:///",
    "sqlite:///",
    "sqlite3://",
    "sqlite://",
    "sqlite3:",
    "sqlite:",
    "file://",
    "file:",
];

/// The text by which a program opens a database: `sqlite:///`, `data/app.db`, `?mode=rwc`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) scheme: String,
    pub(crate) path: String,
    pub(crate) query: String,
}

impl Location {
    pub(crate) fn split(text: &str) -> Self {
        let scheme = SCHEMES.into_iter().find(|it| text.starts_with(it));
        let (scheme, rest) = text.split_at(scheme.map_or(0, str::len));
        let (path, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        Self {
            scheme: scheme.to_owned(),
            path: path.trim_start_matches("./").to_owned(),
            query: query.to_owned(),
        }
    }

    /// Returns the location if `text` looks like one of a SQLite database.
    pub(crate) fn recognise(text: &str) -> Option<Self> {
        let found = Self::split(text);
        let has_ending = |end: &&str| found.name().len() > end.len() && found.path.ends_with(end);
        let is_named = found.scheme.starts_with("sqlite") && !found.name().is_empty();
        let is_file = !found.path.contains(':') && !text.contains(char::is_control);
        (is_file && (is_named || ENDINGS.iter().any(has_ending))).then_some(found)
    }

    /// Returns the path of the file. SQLite decodes a `file:` URI (sqlite.org/uri.html, 3.1).
    /// Other schemes belong to drivers, of which only some do that.
    pub(crate) fn file(&self) -> Option<String> {
        let decoded = percent_decode_str(&self.path).decode_utf8().ok();
        match self.scheme.as_str() {
            "" => Some(self.path.clone()),
            "file:" | "file://" => decoded.map(Into::into),
            _ => decoded.filter(|it| *it == self.path).map(Into::into),
        }
        .filter(|path| !path.contains(char::is_control))
    }

    /// Returns the text by which the program opens another file in the same way.
    pub(crate) fn with_file(&self, path: &str) -> String {
        const SPECIAL: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'?').add(b'#');
        let path = match self.scheme.starts_with("file:") {
            true => utf8_percent_encode(path, SPECIAL).to_string(),
            false => path.to_owned(),
        };
        format!("{}{path}{}", self.scheme, self.query)
    }

    pub(crate) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }
}
