//! Patterns for paths of requests and names of cookies.

/// A whole path or the name of a cookie, in which `*` stands for any characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathPattern(String);

impl PathPattern {
    /// Takes the pattern as the config file has it.
    #[must_use]
    pub fn new(text: String) -> PathPattern {
        PathPattern(text)
    }

    /// Whether it matches a whole path. Takes time in proportion to the path times the pattern's
    /// parts.
    #[must_use]
    pub fn matches(&self, path: &str) -> bool {
        let mut parts = self.0.split('*');
        let first = parts.next().unwrap_or_default();
        let Some(mut rest) = path.strip_prefix(first) else {
            return false;
        };
        let Some(last) = parts.next_back() else {
            return rest.is_empty();
        };
        for part in parts {
            // The leftmost place leaves the most for those that follow.
            match rest.find(part) {
                Some(at) => rest = &rest[at + part.len()..],
                None => return false,
            }
        }
        rest.ends_with(last)
    }
}
