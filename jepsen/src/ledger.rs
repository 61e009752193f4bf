//! Records each run as a line in a file, and sums such a file up as a table.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};

use crate::run::{Outcomes, Plan};

const COLUMNS: &str = "day\tcommit\tworkload\tfault\tdurability\tnodes\tseconds\tseed\tfaults\tok\tfail\tinfo\tmissing\tkept\tanomalies";

/// Appends a run to a file, creating the file if needed. An aborted run counts as one anomaly.
pub(crate) fn add(file: &Path, plan: &Plan, outcomes: Option<&Outcomes>) -> Result<()> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _one = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let mut out = OpenOptions::new()
        .create(true)
        .append(true)
        .open(file)
        .with_context(|| format!("open {}", file.display()))?;
    let mut lines = String::new();
    if out.metadata()?.len() == 0 {
        lines = format!("{COLUMNS}\n");
    }
    let [ok, fail, info] = outcomes.map(|o| o.counts).unwrap_or_default();
    let fields = [
        said(Command::new("date").args(["-u", "+%F"])),
        commit(),
        plan.workload.to_string(),
        plan.fault.clone() + &plan.place(),
        plan.durability.to_string(),
        plan.nodes.to_string(),
        plan.seconds.to_string(),
        plan.seed.to_string(),
        outcomes.map_or(0, |o| o.faults).to_string(),
        ok.to_string(),
        fail.to_string(),
        info.to_string(),
        outcomes.map_or(0, |o| o.missing).to_string(),
        outcomes.map_or(0, |o| o.excused).to_string(),
        outcomes.map_or(1, |o| o.anomalies.len()).to_string(),
    ];
    lines += &fields.join("\t");
    lines += "\n";
    out.write_all(lines.as_bytes())?;
    Ok(())
}

/// What a program says, or `-`.
fn said(command: &mut Command) -> String {
    let output = command.output().ok().filter(|o| o.status.success());
    let text = output.map(|o| String::from_utf8_lossy(&o.stdout).trim().to_owned());
    text.filter(|text| !text.is_empty())
        .unwrap_or_else(|| "-".into())
}

#[derive(Debug, Default)]
struct Sum {
    runs: u64,
    seconds: u64,
    faults: u64,
    operations: u64,
    missing: u64,
    kept: u64,
    anomalies: u64,
}

/// Sums up a file of runs by durability, as a table in Markdown.
///
/// # Errors
/// A line that is not one of a run, with its number.
fn table(runs: &str) -> Result<String> {
    let mut sums: BTreeMap<&str, Sum> = BTreeMap::new();
    let mut lines = runs.lines();
    ensure!(
        lines.next() == Some(COLUMNS),
        "the first line has other columns than {COLUMNS:?}"
    );
    for (line, number) in lines.zip(2..) {
        let fields: Vec<&str> = line.split('\t').collect();
        let [_, _, _, _, durability, _, numbers @ ..] = &fields[..] else {
            anyhow::bail!("line {number} is not a run: {line:?}");
        };
        let numbers: Vec<u64> = numbers
            .iter()
            .map(|field| field.parse())
            .collect::<Result<_, _>>()
            .with_context(|| format!("line {number}: {line:?}"))?;
        let [seconds, _, faults, ok, fail, info, missing, kept, anomalies] = numbers[..] else {
            anyhow::bail!("line {number} is not a run: {line:?}");
        };
        let sum = sums.entry(durability).or_default();
        sum.runs += 1;
        sum.seconds += seconds;
        sum.faults += faults;
        sum.operations += ok + fail + info;
        sum.missing += missing;
        sum.kept += kept;
        sum.anomalies += anomalies;
    }
    let mut text = "| durability | runs | hours of faults | faults | operations checked | acknowledged rows missing (kept as diverged) | anomalies |\n\
                    |---|---|---|---|---|---|---|\n"
        .to_owned();
    for (durability, sum) in sums {
        let hours = sum.seconds as f64 / 3600.0;
        text += &format!(
            "| `{durability}` | {} | {hours:.1} | {} | {} | {} ({}) | {} |\n",
            sum.runs, sum.faults, sum.operations, sum.missing, sum.kept, sum.anomalies
        );
    }
    Ok(text)
}

/// Returns the table for a file of runs.
///
/// # Errors
/// The file cannot be read, or has a line that is not a run.
pub(crate) fn summary(file: &Path) -> Result<String> {
    let runs = fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
    table(&runs).with_context(|| file.display().to_string())
}

/// Returns the version of the checkout.
fn commit() -> String {
    said(Command::new("git").args(["describe", "--always", "--dirty"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_summed_up_by_durability() {
        let runs = format!(
            "{COLUMNS}\n\
             2026-12-18\tabc\tset\tkill-all\tquorum\t3\t1800\t7\t12\t100\t5\t1\t0\t0\t0\n\
             2026-12-18\tabc\tset\tnone\tquorum\t3\t1800\t8\t0\t10\t0\t0\t0\t0\t1\n\
             2026-12-18\tabc\tset\tkill-all\tasync\t3\t60\t9\t3\t10\t0\t0\t4\t4\t0\n"
        );
        let table = table(&runs).expect("table");
        assert!(
            table.contains("| `quorum` | 2 | 1.0 | 12 | 116 | 0 (0) | 1 |\n"),
            "{table}"
        );
        assert!(
            table.contains("| `async` | 1 | 0.0 | 3 | 10 | 4 (4) | 0 |\n"),
            "{table}"
        );
    }

    #[test]
    fn what_is_not_a_run_is_named() {
        let error = table(&format!("{COLUMNS}\n2026-12-18\tabc\n")).expect_err("no run");
        assert!(error.to_string().starts_with("line 2"), "{error}");
        assert!(table("day\n").is_err());
    }
}
