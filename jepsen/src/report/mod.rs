//! One page for each run, without anything from outside: what was done and broken, who was primary, how long operations took, and the
//! operations that show each anomaly.

mod plots;

use std::fmt::Write as _;

use crate::checker::{self, Anomaly, Evidence, Guarantee};
use crate::history::{Micros, Operation, Outcome};
use crate::roles::Role;

/// Everything the page shows.
pub(crate) struct Report<'a> {
    pub(crate) title: String,
    /// The command that does this again.
    pub(crate) replay: String,
    /// The releases of SQLite that the programs used.
    pub(crate) sqlite: &'a str,
    pub(crate) evidence: &'a Evidence,
    pub(crate) anomalies: &'a [Anomaly],
    /// What was done, and when.
    pub(crate) diary: &'a [(Micros, String)],
    /// When a node became what.
    pub(crate) roles: &'a [(Micros, usize, Role)],
    pub(crate) nodes: usize,
}

const STYLE: &str = "
body{font:15px/1.5 system-ui,sans-serif;margin:2rem auto;max-width:1100px;padding:0 1rem;color:#222;background:#fff}
h1{font-size:1.4rem}h2{font-size:1.1rem;margin-top:2rem}code,pre{font:13px/1.45 ui-monospace,monospace;background:#f4f4f2}
pre{padding:.6rem;white-space:pre-wrap}table{border-collapse:collapse}td,th{padding:.2rem .7rem;text-align:left;border-bottom:1px solid #ddd}
td.n{text-align:right}.ok{color:#17663a}.bad{color:#b3261e}svg{width:100%;height:auto;display:block}svg text{font:11px system-ui,sans-serif;fill:#444}
.anomaly{border-left:4px solid #b3261e;padding-left:1rem;margin:1.5rem 0}.key span{display:inline-block;width:.8em;height:.8em;margin:0 .3em 0 1em}";

/// Makes text safe within the page.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

impl Report<'_> {
    /// Where time begins and ends on the page.
    fn span(&self) -> (Micros, Micros) {
        let operations = &self.evidence.operations;
        let begin = self.diary.first().map_or(0, |(at, _)| *at);
        let last = operations.iter().filter_map(|o| o.end).max();
        (begin, last.unwrap_or(begin).max(begin + 1))
    }

    fn seconds(&self, at: Micros) -> String {
        let (begin, _) = self.span();
        let micros = at.saturating_sub(begin);
        format!("{}.{:03}", micros / 1_000_000, micros / 1000 % 1000)
    }

    /// The whole page.
    pub(crate) fn page(&self) -> String {
        let [ok, fail, info] = checker::count(&self.evidence.operations);
        let verdict = match self.anomalies.len() {
            0 => "<b class=ok>no anomaly</b>".to_owned(),
            count => format!("<b class=bad>{count} anomalies</b>"),
        };
        let mut page = format!(
            "<!doctype html><html lang=en><meta charset=utf-8><title>{title}</title><style>{STYLE}</style>\
             <h1>{title}</h1><p>{verdict}. {ok} operations succeeded, {fail} failed, of {info} nobody knows. \
             The programs used SQLite {sqlite}.</p><pre>{replay}</pre>",
            title = escape(&self.title),
            replay = escape(&self.replay),
            sqlite = escape(self.sqlite),
        );
        page += &self.levels();
        page += "<h2>Operations, roles and faults</h2>";
        page += &plots::timeline(self);
        page += "<p class=key><span style=background:#3b7dd8></span>succeeded<span style=background:#e0a030></span>failed\
                 <span style=background:#b3261e></span>unknown<span style=background:#2e8b57></span>primary\
                 <span style=background:#cfd8dc></span>replica<span style=background:#fff;outline:solid thin></span>silent\
                 <span style=background:#f6d5d1></span>broken</p><h2>Latency</h2>";
        page += &plots::latency(self);
        page += "<p class=key><span style=background:#3b7dd8></span>reads<span style=background:#8e44ad></span>writes, on a scale of \
                 powers of ten; lines: 99 of 100 were faster</p>";
        for anomaly in self.anomalies {
            page += &self.anomaly(anomaly);
        }
        page += &self.excuses();
        page += "<h2>Diary</h2><table><tr><th>second<th>what</tr>";
        for (at, what) in self.diary {
            let _ = write!(
                page,
                "<tr><td class=n>{}<td>{}</tr>",
                self.seconds(*at),
                escape(what)
            );
        }
        page + "</table></html>\n"
    }

    /// Lists the faults that account for failed requests and incidents.
    fn excuses(&self) -> String {
        let excuses = checker::excuses(self.evidence);
        let mut text = format!("<h2>Excuses</h2><p>The checkers excused {excuses}.</p><table>");
        for (checker::Excuse { kind, began, node }, count) in excuses.iter() {
            let second = self.seconds(began);
            let _ = write!(
                text,
                "<tr><td class=n>{second}<td>n{node}<td>{count} {kind}</tr>"
            );
        }
        text + "</table>"
    }

    /// What clients of the proxy were promised, and got.
    fn levels(&self) -> String {
        let tally = checker::tally(&self.evidence.operations);
        if tally.is_empty() {
            return String::new();
        }
        let mut table =
            "<h2>Promises of the proxy</h2><table><tr><th>level<th>reads<th>writes".to_owned();
        for guarantee in Guarantee::ALL {
            let _ = write!(table, "<th>{}", guarantee.name());
        }
        for (level, tally) in tally {
            let [reads, writes] = tally.answered;
            let _ = write!(
                table,
                "<tr><td>{level:?}<td class=n>{reads}<td class=n>{writes}"
            );
            for guarantee in Guarantee::ALL {
                let broken = tally.broken.get(&guarantee).copied().unwrap_or(0);
                let (class, broken) = match (guarantee.is_promised(level), broken) {
                    (true, 0) => ("ok", "holds".to_owned()),
                    (true, count) => ("bad", format!("broken {count} times")),
                    (false, count) => ("n", format!("({count})")),
                };
                let _ = write!(table, "<td class={class}>{broken}");
            }
        }
        table
            + "</table><p>In brackets: how often something did not hold that the level does not promise.</p>"
    }

    fn anomaly(&self, anomaly: &Anomaly) -> String {
        let mut text = format!(
            "<div class=anomaly><h2>{}: {}</h2><p>{}</p>",
            escape(anomaly.guarantee),
            escape(&anomaly.db),
            escape(&anomaly.text)
        );
        if !anomaly.history.is_empty() {
            text += &plots::operations(&anomaly.history);
            text +=
                "<table><tr><th><th>client<th>node<th>begin<th>end<th>outcome<th>operation</tr>";
            for (number, operation) in anomaly.history.iter().enumerate() {
                text += &self.row(number + 1, operation);
            }
            text += "</table>";
        }
        text + "</div>"
    }

    fn row(&self, number: usize, operation: &Operation) -> String {
        let outcome = match operation.outcome {
            Outcome::Ok => "succeeded",
            Outcome::Fail => "failed",
            Outcome::Info => "unknown",
        };
        let seen = operation
            .seen
            .map(|seen| format!(" {seen:?}"))
            .unwrap_or_default();
        let what = format!(
            "{:?} {:?}{seen} {}",
            operation.op,
            operation.steps,
            operation.error.as_deref().unwrap_or_default()
        );
        format!(
            "<tr><td>T{number}<td>{}<td>n{}<td class=n>{}<td class=n>{}<td>{outcome}<td><code>{}</code></tr>",
            escape(&operation.process),
            operation.node,
            self.seconds(operation.begin),
            operation
                .end
                .map(|end| self.seconds(end))
                .unwrap_or_default(),
            escape(&what),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::tests::{evidence, write};

    #[test]
    fn the_page_needs_nothing_from_outside() {
        let operation = write(7, 1, 2_000_000, Outcome::Ok);
        let anomaly = Anomaly {
            guarantee: "durable",
            db: "a<b.db".into(),
            text: "row 7 is missing".into(),
            history: vec![operation.clone()],
        };
        let report = Report {
            sqlite: "3.55.0",
            title: "set, kill-one".into(),
            replay: "litefs-jepsen run --seed 9".into(),
            evidence: &evidence(vec![operation], vec![]),
            anomalies: &[anomaly],
            diary: &[
                (1_000_000, "begin".into()),
                (1_500_000, "kill-one: n1".into()),
            ],
            roles: &[(1_000_000, 0, Role::Primary)],
            nodes: 2,
        };
        let page = report.page();
        for part in [
            "--seed 9",
            "SQLite 3.55.0",
            "1 anomalies",
            "a&lt;b.db",
            "Write(7)",
            "kill-one: n1",
            "<svg",
        ] {
            assert!(page.contains(part), "{part}");
        }
        assert!(!page.contains("http") && !page.contains("src=") && !page.contains("NaN"));
    }
}
