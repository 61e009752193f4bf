//! Patterns for paths of requests and names of cookies.

/// A whole path or the name of a cookie, in which `*` stands for any characters.
// `?` must stay literal. So NUL, which no litefs.yml has, stands for a single character.
#[derive(Debug, Clone, PartialEq)]
pub struct PathPattern(wildmatch::WildMatchPattern<'*', '\0'>);

impl Eq for PathPattern {}

impl PathPattern {
    /// Takes the pattern as the config file has it.
    #[must_use]
    pub fn new(text: String) -> PathPattern {
        PathPattern(wildmatch::WildMatchPattern::new(&text))
    }

    /// Returns whether it matches a whole path. It takes at most the path's length times the
    /// pattern's.
    #[must_use]
    pub fn matches(&self, path: &str) -> bool {
        self.0.matches(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_star_stands_for_other_characters() {
        let matches = |pattern: &str, path| PathPattern::new(pattern.into()).matches(path);
        assert!(matches("/*.png", "/a/ö.png") && !matches("/*.png", "/a.png.gz"));
        assert!(matches("/a?", "/a?") && !matches("/a?", "/ab"));
    }
}
