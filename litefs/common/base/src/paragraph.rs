//! Wraps text for a terminal.

const WIDTH: usize = 100;

/// Wraps a text behind its label. Text between backticks stays on one line, so it can be copied.
#[must_use]
pub fn paragraph(label: &str, text: &str) -> String {
    let (mut out, mut line) = (String::new(), label.to_owned());
    let mut is_code = false;
    let words = text.split(|c| {
        is_code ^= c == '`';
        c == ' ' && !is_code
    });
    for word in words {
        if line.len() > label.len() && line.len() + word.len() > WIDTH {
            out += &format!("{}\n", line.trim_end());
            line = " ".repeat(label.len());
        }
        line.extend(word.chars().filter(|c| !c.is_control()).chain([' ']));
    }
    out + line.trim_end() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_not_broken_and_no_control_character_reaches_the_terminal() {
        let words = "word ".repeat(18);
        assert_eq!(
            paragraph("fix  ", &format!("{words}`a long command` ends\x1b")),
            format!("fix  {}\n     `a long command` ends\n", words.trim_end())
        );
    }
}
