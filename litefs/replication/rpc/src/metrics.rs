//! Prometheus text format, version 0.0.4, in a full form and a short form.
//!
//! The short form has every family. It leaves out the series of databases that are neither among
//! those written last nor have a fault.

use std::collections::HashSet;
use std::fmt::Write;

use litefs_base::DbName;

/// The short form lists so many databases, and in each family so many more that have a fault.
pub const LISTED_COUNT: usize = 100;

/// How a number behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    /// Only rises, until a restart.
    Counter,
    /// Goes up and down.
    Gauge,
}

/// Text of all metrics, built family by family.
#[derive(Debug, Default)]
pub struct MetricsText {
    text: String,
    /// The databases of the short form. `None` stands for all.
    listed: Option<HashSet<DbName>>,
    /// How many series the current family has of databases that are not listed.
    fault_count: usize,
}

impl MetricsText {
    /// Begins the short form, which lists these databases.
    #[must_use]
    pub fn short(listed: Vec<DbName>) -> MetricsText {
        MetricsText {
            text: format!(
                "# Only the {} databases written last are listed, and those with a fault. \
                 /metrics?databases=all lists all.\n",
                listed.len()
            ),
            listed: Some(listed.into_iter().collect()),
            fault_count: 0,
        }
    }

    /// Starts a family; its samples follow.
    pub fn family(&mut self, name: &str, kind: MetricKind, help: &str) {
        let kind = match kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
        };
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        self.fault_count = 0;
    }

    /// Returns whether the current family gets a series of a database, and counts it. `is_fault`
    /// says that its value may raise an alert.
    pub fn admit(&mut self, db: &DbName, is_fault: bool) -> bool {
        if (self.listed.as_ref()).is_none_or(|listed| listed.contains(db)) {
            return true;
        }
        self.fault_count += usize::from(is_fault);
        is_fault && self.fault_count <= LISTED_COUNT
    }

    /// Adds a sample of the family begun last.
    pub fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: f64) {
        self.text.push_str(name);
        for (i, (label, text)) in labels.iter().enumerate() {
            let before = if i == 0 { '{' } else { ',' };
            let _ = write!(self.text, "{before}{label}=\"");
            for letter in text.chars() {
                match letter {
                    '\\' | '"' => self.text.extend(['\\', letter]),
                    '\n' => self.text.push_str("\\n"),
                    _ => self.text.push(letter),
                }
            }
            self.text.push('"');
        }
        if !labels.is_empty() {
            self.text.push('}');
        }
        let _ = writeln!(self.text, " {value}");
    }

    /// Adds a family of one sample without labels.
    pub fn single(&mut self, name: &str, kind: MetricKind, help: &str, value: f64) {
        self.family(name, kind, help);
        self.sample(name, &[], value);
    }

    /// Adds a counter without labels.
    pub fn count(&mut self, name: &str, help: &str, value: u64) {
        #[expect(clippy::cast_precision_loss, reason = "Prometheus knows only f64")]
        let value = value as f64;
        self.single(name, MetricKind::Counter, help, value);
    }

    /// Adds a histogram: upper bounds with the counts up to them, the last of which is for all.
    pub fn histogram(&mut self, name: &str, help: &str, buckets: &[(f64, u64)], sum: f64) {
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} histogram");
        for (bound, count) in buckets {
            let bound = match bound.is_finite() {
                true => bound.to_string(),
                false => "+Inf".to_owned(),
            };
            let _ = writeln!(self.text, "{name}_bucket{{le=\"{bound}\"}} {count}");
        }
        let count = buckets.last().map_or(0, |(_, count)| *count);
        let _ = writeln!(self.text, "{name}_sum {sum}\n{name}_count {count}");
    }

    /// Returns the text.
    #[must_use]
    pub fn into_text(self) -> String {
        self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histograms_end_with_all() {
        let mut text = MetricsText::default();
        text.histogram("w", "waits", &[(0.5, 1), (f64::INFINITY, 3)], 2.5);
        assert_eq!(
            text.into_text(),
            "# HELP w waits\n# TYPE w histogram\nw_bucket{le=\"0.5\"} 1\nw_bucket{le=\"+Inf\"} 3\nw_sum 2.5\nw_count 3\n"
        );
    }

    #[test]
    fn the_short_form_admits_listed_databases_and_a_bounded_number_of_faults() {
        let name = |index: usize| format!("{index}.db").parse::<DbName>().unwrap();
        let mut text = MetricsText::short(vec![name(0)]);
        for _ in 0..2 {
            text.family("a", MetricKind::Gauge, "an a");
            assert!(!text.admit(&name(1), false));
            let faults = (1..1000).filter(|index| text.admit(&name(*index), true));
            assert_eq!(faults.count(), LISTED_COUNT);
            assert!(text.admit(&name(0), false));
        }
        assert!(MetricsText::default().admit(&name(1), false));
    }

    #[test]
    fn text_is_escaped() {
        let mut text = MetricsText::default();
        text.single("a", MetricKind::Gauge, "an a", 1.5);
        text.family("b", MetricKind::Counter, "bs");
        text.sample("b", &[("db", "x\"\\\n"), ("n", "1")], 3.0);
        assert_eq!(
            text.into_text(),
            "# HELP a an a\n# TYPE a gauge\na 1.5\n# HELP b bs\n# TYPE b counter\nb{db=\"x\\\"\\\\\\n\",n=\"1\"} 3\n"
        );
    }
}
