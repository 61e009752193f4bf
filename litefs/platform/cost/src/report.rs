//! The prediction, for people and as JSON.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;

use crate::bill::{self, Item};
use crate::changes::{self, Change};
use crate::cluster::{Cluster, Durability, Role};
use crate::month::Month;
use crate::{Choices, MONTH_SECONDS, Prices, traffic};

const WIDTH: usize = 100;

/// The prediction for a month of 30 days. It serializes to the output of `--json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub(crate) total: f64,
    currency: String,
    platform: String,
    prices_date: String,
    /// How long the nodes have counted. A description has none.
    measured_seconds: Option<f64>,
    nodes: Vec<NodeLine>,
    durability: Durability,
    pub(crate) month: Month,
    pub(crate) items: Vec<Item>,
    pub(crate) changes: Vec<Change>,
    pub(crate) notes: Vec<String>,
    is_machine_guessed: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeLine {
    region: String,
    role: Role,
    machine: String,
    volume_gb: f64,
}

impl Report {
    pub(crate) fn new(
        cluster: &Cluster<'_>,
        month: Month,
        measured_seconds: Option<f64>,
        mut notes: Vec<String>,
        choices: &Choices,
        prices: &Prices,
    ) -> Report {
        notes.extend(doubts(cluster, measured_seconds.is_none(), prices));
        let items = bill::items(cluster, &month, prices);
        let nodes = cluster.nodes.iter().map(|node| NodeLine {
            region: node.region.clone(),
            role: node.role,
            machine: node.machine.name.clone(),
            volume_gb: node.volume_gb,
        });
        Report {
            total: bill::total(&items),
            currency: prices.currency.clone(),
            platform: prices.platform.clone(),
            prices_date: prices.date.clone(),
            measured_seconds,
            nodes: nodes.collect(),
            durability: cluster.durability,
            changes: changes::all(cluster, &month, prices),
            month,
            items,
            notes,
            is_machine_guessed: choices.machine.is_none(),
        }
    }

    fn lines(&self) -> Vec<String> {
        let regions = self.nodes.iter().map(|node| match node.region.as_str() {
            "" => "unknown",
            region => region,
        });
        let source = match self.measured_seconds {
            Some(seconds) => format!("the nodes' counters of the last {}", duration(seconds)),
            None => "the description".to_owned(),
        };
        let guess = match self.is_machine_guessed {
            true => ", on guessed machines: name yours with --machine",
            false => "",
        };
        let mut lines = vec![
            format!(
                "month    {:.2} {} for 30 days{guess}",
                self.total, self.currency
            ),
            format!("prices   {}, as of {}", self.platform, self.prices_date),
            format!("from     {source}"),
            format!("regions  {}", Vec::from_iter(regions).join(", ")),
            format!("commits  {}", count(self.month.commits)),
        ];
        let items = (self.items.iter()).map(|it| {
            [
                it.id.replace('-', " "),
                format!("{:.2}", it.price),
                it.text.clone(),
            ]
        });
        lines.extend(table(["ITEM", &self.currency, "FOR"], items));
        let changes = (self.changes.iter())
            .map(|it| [it.text.clone(), difference(it.price), it.effect.clone()]);
        lines.extend(table(["WITH", &self.currency, "EFFECT"], changes));
        lines.extend((!self.notes.is_empty()).then(String::new));
        let notes = self
            .notes
            .iter()
            .map(|note| litefs_base::paragraph("note: ", note));
        lines.extend(String::from_iter(notes).lines().map(str::to_owned));
        lines
    }
}

/// Names of nodes, regions and prices come from elsewhere, so control characters are left out.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = self.lines().into_iter();
        let lines = Vec::from_iter(lines.map(|line| line.replace(char::is_control, "")));
        f.write_str(&lines.join("\n"))
    }
}

/// Says which assumptions about a cluster may be wrong.
fn doubts(cluster: &Cluster<'_>, is_described: bool, prices: &Prices) -> Vec<String> {
    let mut notes = Vec::new();
    let regions = cluster.nodes.iter().map(|node| node.region.as_str());
    let unlisted = regions.filter(|it| !it.is_empty() && prices.listed_zone(it).is_none());
    let unlisted = Vec::from_iter(BTreeSet::from_iter(unlisted));
    if !unlisted.is_empty() && prices.zones.len() > 1 {
        let (names, zone) = (unlisted.join(", "), &prices.zones[0].name);
        notes.push(format!(
            "The prices do not list {names}, so those of {zone} apply."
        ));
    }
    let waits = cluster.durability == Durability::Quorum && is_described;
    if let Some(wait) = traffic::majority_round_trip(cluster).filter(|_| waits)
        && cluster.work.commit_rate * wait > cluster.work.written_count
    {
        notes.push(format!(
            "With quorum and these regions, a database takes at most {:.0} commits a second. \
             With gated it has no such limit.",
            1.0 / wait
        ));
    }
    match cluster.backup.map(|(backup, _)| backup.retention) {
        Some(None) => {
            notes.push("The backup keeps all states, so its storage grows each month.".into())
        }
        Some(Some(time)) if time.as_secs_f64() > MONTH_SECONDS => {
            notes.push("The backup's storage is that of a full backup.retention.".into());
        }
        _ => {}
    }
    notes
}

/// Lays out a name, a price and a text in columns, after an empty line.
fn table(header: [&str; 3], rows: impl Iterator<Item = [String; 3]>) -> Vec<String> {
    let rows = Vec::from_iter([header.map(str::to_owned)].into_iter().chain(rows));
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let [left, right] = [0, 1].map(|column| width(column).unwrap_or(0).min(WIDTH));
    let lines =
        (rows.iter()).map(|[name, price, text]| format!("{name:<left$}  {price:>right$}  {text}"));
    [String::new()].into_iter().chain(lines).collect()
}

fn difference(price: f64) -> String {
    match price.abs() < 0.005 {
        true => "0.00".to_owned(),
        false => format!("{price:+.2}"),
    }
}

/// Writes a number with three digits, in the largest unit that it reaches.
fn scaled(value: f64, units: &[(f64, &str)]) -> String {
    let found = units.iter().rfind(|(size, _)| value >= *size);
    let (size, unit) = found.unwrap_or(&units[0]);
    let value = value / size;
    let decimals = match value {
        _ if *size == 1.0 || value >= 100.0 => 0,
        10.0.. => 1,
        _ => 2,
    };
    format!("{value:.decimals$}{unit}")
}

pub(crate) fn bytes(len: f64) -> String {
    scaled(
        len,
        &[
            (1.0, " bytes"),
            (1e3, " kB"),
            (1e6, " MB"),
            (1e9, " GB"),
            (1e12, " TB"),
        ],
    )
}

pub(crate) fn count(count: f64) -> String {
    scaled(
        count,
        &[
            (1.0, ""),
            (1e3, " thousand"),
            (1e6, " million"),
            (1e9, " billion"),
        ],
    )
}

pub(crate) fn duration(seconds: f64) -> String {
    scaled(
        seconds,
        &[
            (1.0, " s"),
            (60.0, " minutes"),
            (3600.0, " hours"),
            (86_400.0, " days"),
        ],
    )
}
