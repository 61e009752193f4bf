//! Recognises a database or a port in one line of source code, in any language.
//!
//! A wrong path would leave the real database unreplicated. So a line that builds its path from
//! unknown parts yields only a hint.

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
/// Calls that read a variable, in lowercase.
const READERS: [&str; 9] = [
    "env(",
    "env.",
    "env[",
    "env!(",
    "env::var(",
    "env.fetch(",
    "env.get(",
    "environ[",
    "environ.get(",
];
/// Words of a line that opens a database, in lowercase.
const OPENERS: [&str; 5] = [
    "sqlite",
    "database(",
    "databasesync(",
    "connect(",
    "database:",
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

    /// Tells whether the program fills in a part of the path.
    pub(crate) fn is_pattern(&self) -> bool {
        self.path.contains(['%', '{', '$', '*', '<', '~'])
    }
}

/// A line that names a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mention {
    pub(crate) location: Location,
    /// The variable that replaces the whole location.
    pub(crate) variable: Option<String>,
    /// The line shows where the program opens the database.
    pub(crate) is_certain: bool,
}

/// Reads a line of a file in the directory `dir`.
pub(crate) fn database(line: &str, dir: &str) -> Option<Mention> {
    let is_code = !is_comment(line) && (line.contains(".db") || line.contains("sqlite"));
    let strings = is_code.then(|| strings(line))?;
    let is_module = |text: &str| text.starts_with("django.") || line.contains("import ");
    let found = |(at, text): &(usize, &str)| match is_module(text) {
        true => None,
        false => Some((*at, Location::recognise(text)?)),
    };
    let (at, mut location) = strings.iter().find_map(found)?;
    let before = &line[..at];
    let lower = before.to_ascii_lowercase();
    let reader = variable(before);
    let find = |words: &[&str]| words.iter().find_map(|it| lower.find(it));
    let is_joined = find(&["join(", "resolve(", " / ", "+", "expand("]).is_some();
    let top = find(&["base_dir", "rails.root", "cwd()"]);
    let here = find(&["__dirname", "meta.dirname"]);
    let mut is_certain = match top.or(here) {
        Some(anchor) => {
            let parts = strings.iter().filter(|it| it.0 > anchor && it.0 < at);
            let parts = parts.filter(|it| Some(it.1) != reader.as_deref());
            let start = if top.is_some() { "" } else { dir };
            let parts = [start].into_iter().chain(parts.map(|it| it.1));
            let parts: Vec<&str> = parts.chain([location.path.as_str()]).collect();
            location.path = parts.join("/").trim_start_matches('/').to_owned();
            // A subdirectory may be compiled to another place.
            reader.is_some() || start.is_empty()
        }
        None if is_joined => false,
        None => {
            let is_whole = location.path.contains('/') || !location.scheme.is_empty();
            reader.is_some() || is_whole || find(&OPENERS).is_some()
        }
    };
    is_certain &= !location.is_pattern() && !reader.as_ref().is_some_and(|it| it.contains("DIR"));
    Some(Mention {
        location,
        variable: reader,
        is_certain,
    })
}

/// Returns the variable whose value a line appends to a directory. Node's `path.join` does that
/// even to an absolute value, and Python's does not.
pub(crate) fn appended_variable(line: &str) -> Option<String> {
    let (before, rest) = line.split_once("join(")?;
    let is_appended = !before.ends_with("os.path.") && !before.ends_with("root.");
    variable(rest.split_once(',')?.1).filter(|_| is_appended)
}

/// Returns the first variable that the text reads.
pub(crate) fn variable(text: &str) -> Option<String> {
    let lower = text.to_ascii_lowercase();
    let name_after = |reader: &&str| {
        let rest = text[lower.find(reader)? + reader.len()..].trim_start_matches(['"', '\'']);
        let is_name = |c: &char| c.is_ascii_uppercase() || c.is_ascii_digit() || *c == '_';
        Some(rest.chars().take_while(is_name).collect::<String>()).filter(|name| name.len() > 1)
    };
    READERS.iter().find_map(name_after)
}

/// Returns the port on which a line makes the program listen.
pub(crate) fn port(line: &str) -> Option<u16> {
    let calls = [
        ".listen(",
        "ListenAndServe(",
        "http-socket",
        ".Run(\":",
        ".run(",
        "port:",
    ];
    let call = calls.iter().find_map(|call| line.find(call));
    let call = call.filter(|at| !line[*at..].starts_with("port:") || line.contains("serve"));
    let start = match variable(line).as_deref() {
        Some("PORT") => line.find("PORT"),
        _ => call,
    };
    let numbers = line[start.filter(|_| !is_comment(line))?..].split(|c: char| !c.is_ascii_digit());
    let is_likely = |port: &u16| *port == 80 || *port >= 1000;
    numbers.filter_map(|it| it.parse().ok()).find(is_likely)
}

pub(crate) fn is_comment(line: &str) -> bool {
    let line = line.trim_start();
    line.starts_with(['#', '*', ';']) || line.starts_with("//") || line.starts_with("/*")
}

/// Returns the strings in quotes, each with the offset of its opening quote.
fn strings(line: &str) -> Vec<(usize, &str)> {
    let (mut all, mut open) = (Vec::new(), None);
    for (at, quote) in line.match_indices(['"', '\'', '`']) {
        match open {
            None => open = Some((at, quote)),
            Some((start, first)) if first == quote => {
                all.push((start, &line[start + 1..at]));
                open = None;
            }
            Some(_) => {}
        }
    }
    all
}
