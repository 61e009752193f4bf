//! Shows an incident as text for a terminal, or as a postmortem in Markdown.

use crate::words::{count_of, plain, show_duration, show_time};
use crate::{Incident, Lost};

impl Incident {
    /// Returns whether `id` is its id, or was its id when a node knew less.
    #[must_use]
    pub fn is_called(&self, id: &str) -> bool {
        let mut ids = std::iter::once(&self.id).chain(&self.aliases);
        ids.any(|known| known.eq_ignore_ascii_case(id))
    }

    fn period(&self, now_ms: i64) -> String {
        let began = show_time(self.began_ms);
        let since = |ms: i64| show_duration(ms.saturating_sub(self.began_ms));
        match self.ended_ms {
            Some(ended) if ended == self.began_ms => format!("{began} UTC"),
            Some(ended) => format!("{began} to {} UTC ({})", show_time(ended), since(ended)),
            None => format!("since {began} UTC ({}), and it lasts", since(now_ms)),
        }
    }

    /// Returns the record for a terminal.
    #[must_use]
    pub fn to_text(&self, now_ms: i64) -> String {
        let mut lines = vec![
            format!("incident  {} ({})", self.id, self.kind.as_str()),
            format!("what      {}", self.title),
            format!("when      {}", self.period(now_ms)),
            format!("impact    {}", self.impact),
        ];
        lines.extend(self.lost.iter().map(|it| format!("lost      {}", lost(it))));
        lines.extend([format!("to do     {}", self.advice), String::new()]);
        let width = self.timeline.iter().map(|l| l.node.chars().count()).max();
        let width = width.unwrap_or(0).min(64);
        lines.extend(self.timeline.iter().map(|line| {
            let time = show_time(line.time_ms);
            format!("{time}  {:width$}  {}", line.node, line.text)
        }));
        lines.iter().map(|line| plain(line) + "\n").collect()
    }

    /// Returns the record as a postmortem.
    #[must_use]
    pub fn to_markdown(&self, now_ms: i64) -> String {
        let mut parts = vec![
            format!("# {}", escape(&self.title)),
            format!(
                "- **When:** {}\n- **Nodes:** {}\n- **Incident:** {} ({})",
                self.period(now_ms),
                escape(&self.nodes.join(", ")),
                escape(&self.id),
                self.kind.as_str()
            ),
            format!("## Impact\n\n{}", escape(&self.impact)),
        ];
        if !self.lost.is_empty() {
            let items = self
                .lost
                .iter()
                .map(|it| format!("- {}", escape(&lost(it))));
            let items = Vec::from_iter(items).join("\n");
            parts.push(format!("## Lost transactions\n\n{items}"));
        }
        let rows = self.timeline.iter().map(|line| {
            let (node, text) = (escape(&line.node), escape(&line.text));
            format!("\n| {} | {node} | {text} |", show_time(line.time_ms))
        });
        let rows = String::from_iter(rows);
        parts.push(format!(
            "## Timeline\n\n| time (UTC) | node | what it did or saw |\n|---|---|---|{rows}"
        ));
        parts.push(format!("## What to do\n\n{}\n", escape(&self.advice)));
        parts.join("\n\n")
    }
}

fn lost(lost: &Lost) -> String {
    let entry = &lost.entry;
    let count = match entry.count {
        Some(count) if entry.is_exact => count_of(count, "transaction"),
        Some(count) => format!("up to {}", count_of(count, "transaction")),
        None => "transactions".to_owned(),
    };
    let from = (entry.first.as_ref()).map_or_else(|| "up".to_owned(), String::clone);
    format!(
        "{count} of {}, TXID {from} to {}, in entry {} on {}",
        entry.database, entry.last, entry.entry, lost.node
    )
}

/// Keeps names from becoming markup. Code in backticks stays code, but cannot hold a tag, a link or
/// the end of a cell, because a name may have a backtick of its own.
fn escape(text: &str) -> String {
    let mut out = String::new();
    let (mut is_code, mut last) = (false, ' ');
    for c in plain(text).chars() {
        is_code ^= c == '`';
        let is_markup = "\\<|".contains(c) || (last, c) == (']', '(');
        if is_markup || !is_code && "*_[]&~".contains(c) {
            out.push('\\');
        }
        out.push(c);
        last = c;
    }
    out
}
