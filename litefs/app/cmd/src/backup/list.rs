//! `litefs backup list`: the databases of a backup, or the last changes of one.

use indicatif::HumanBytes;
use litefs_backup::store::Files;
use litefs_backup::{Catalog, Change, Contents, Error, Listing, show_time};
use serde_json::{Value, json};

use super::source::{First, Source, SourceArgs};
use super::when::{self, When};
use crate::output::Output;
use crate::table::table_without;
use crate::{block_on, deploy};
use litefs_api::releases::newest_first;
use litefs_base::{DbName, parallel};
use litefs_deploy::Record;

/// List the databases of the backup, or the states of one.
///
/// With --db each line is a state that `litefs restore --txid` can reach. The number of pages that
/// its commits wrote helps to find a large DELETE. Times are in UTC.
///
/// If the backup has commits that the cluster's history lacks, the column HISTORY has the number
/// that `--history` takes for them.
///
/// The deploys come from the node, so they are missing with --from.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// List the last states of this database.
    #[arg(long, value_name = "NAME")]
    db: Option<DbName>,
    /// End the list at this time or TXID.
    #[arg(long, value_name = "TIME|TXID", requires = "db")]
    until: Option<When>,
    /// List the states of this history.
    #[arg(long, value_name = "N", requires = "db")]
    history: Option<u32>,
    /// List so many states.
    #[arg(long, value_name = "N", default_value_t = 20, requires = "db")]
    limit: usize,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    output: Output,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    let first = args.db.as_ref().map_or(First::Nothing, First::One);
    let Source { url, files, .. } = args.source.open(first)?;
    let deploys = deploys(&args.source);
    let Some(db) = &args.db else {
        return databases(&url, &*files, &deploys, args.output);
    };
    let catalog = Catalog::of_history(&*files, db.as_str(), args.history)?;
    let mut changes = catalog.changes(when::target(args.until.as_ref()), args.limit)?;
    changes.reverse();
    // With --until, the time of the state after the last is not known.
    let end_ms = if args.until.is_none() { i64::MAX } else { 0 };
    let next_times = changes
        .iter()
        .skip(1)
        .map(|it| it.state.time_ms)
        .chain([end_ms]);
    let rows = Vec::from_iter(changes.iter().zip(next_times).map(|(change, next_ms)| {
        (
            row(change),
            change.history,
            place(change.state.time_ms, next_ms, &deploys),
        )
    }));
    let text = with_histories(["TXID", "TIME", "COMMITS", "PAGES WRITTEN", "SIZE"], &rows);
    let states = Vec::from_iter(changes.iter().map(|change| {
        let mut state = when::json(&change.state);
        state["firstTxid"] = json!(change.range.map(|(first, _)| first.to_string()));
        state["pagesWritten"] = json!(change.range.map(|(_, count)| count));
        state["history"] = json!(change.history);
        state
    }));
    let json = json!({"db": db.as_str(), "states": states, "deploys": deploys});
    Ok(args.output.done(text.trim_end(), &json))
}

/// Returns the deploys, newest first, or none if no node tells them.
fn deploys(source: &SourceArgs) -> Vec<Record> {
    let ask = || block_on(deploy::ask(&crate::member::client(source.node.url.clone()))).ok();
    let report = source
        .from
        .is_none()
        .then(ask)
        .flatten()
        .unwrap_or_default();
    newest_first(&report.releases).cloned().collect()
}

/// Says which deploy has made a state, and which ones began between it and the next.
fn place(time_ms: i64, next_ms: i64, deploys: &[Record]) -> String {
    let places = deploys
        .iter()
        .rev()
        .filter_map(|it| match it.began_ms < time_ms {
            true => (it.ended_ms == 0 || time_ms <= it.ended_ms)
                .then(|| format!("migration of {}", it.release)),
            false => (it.began_ms < next_ms).then(|| format!("before {}", it.release)),
        });
    litefs_incident::plain(&Vec::from_iter(places).join(", "))
}

/// Lays out rows of states, each with its history and its place among the deploys. Those two
/// columns show only if some state has one.
fn with_histories(header: [&str; 5], rows: &[([String; 5], Option<u32>, String)]) -> String {
    let mut hidden = Vec::new();
    hidden.extend(rows.iter().all(|it| it.1.is_none()).then_some("HISTORY"));
    hidden.extend(rows.iter().all(|it| it.2.is_empty()).then_some("DEPLOY"));
    let rows = Vec::from_iter(
        rows.iter()
            .cloned()
            .map(|([a, b, c, d, e], history, place)| {
                let history = history.map_or_else(|| "current".to_owned(), |it| it.to_string());
                [a, b, c, d, e, history, place]
            }),
    );
    let [a, b, c, d, e] = header;
    table_without(&hidden, [a, b, c, d, e, "HISTORY", "DEPLOY"], &rows)
}

fn row(Change { state, range, .. }: &Change) -> [String; 5] {
    let count = range.map(|(first, _)| (state.pos.txid.0 + 1).saturating_sub(first.0));
    [
        state.pos.txid.to_string(),
        show_time(state.time_ms),
        count.map_or("-".to_owned(), |count| count.to_string()),
        range.map_or("snapshot".to_owned(), |(_, count)| count.to_string()),
        size(state),
    ]
}

fn size(state: &litefs_backup::State) -> String {
    match state.page_count {
        0 => "removed".to_owned(),
        _ => HumanBytes(state.file_len()).to_string(),
    }
}

/// Returns what a backup has, or says that there is none.
pub(super) fn contents(url: &str, files: &dyn Files) -> anyhow::Result<Contents> {
    Contents::read(files)?.ok_or_else(|| {
        anyhow::anyhow!("there is no backup of litefs at {url}: give the URL as in backup.url")
    })
}

fn databases(
    url: &str,
    files: &dyn Files,
    deploys: &[Record],
    output: Output,
) -> anyhow::Result<i32> {
    let members = contents(url, files)?.databases;
    let listings = parallel::map(&members, |member| {
        (member.listing(files), member.last_state(files).err())
    });
    let (mut rows, mut listed, mut code) = (Vec::new(), Vec::<Value>::new(), 0);
    for (member, (listing, loss)) in members.iter().zip(listings) {
        let name = &member.name;
        // A database whose first upload is not finished has no states, and has lost none.
        let failure = (listing.as_ref().err()).filter(|it| !matches!(it, Error::NotKept(_)));
        if let Some(error) = loss.as_ref().or(failure) {
            eprintln!("litefs: {name}: {error}");
            code = crate::exit::RUNTIME;
        }
        let Ok(Listing {
            oldest,
            current,
            histories,
        }) = listing
        else {
            continue;
        };
        for end in histories.iter().filter(|end| end.is_cut) {
            let (number, txid) = (end.history.number, end.last.pos.txid);
            eprintln!(
                "litefs: {name}: history {number} lacks later files, which have expired or are lost; \
                 `--history {number} --txid {txid}` restores the listed state"
            );
        }
        let others = Vec::from_iter(histories.iter().map(|end| {
            let (first, last) = (end.history.first_txid.to_string(), when::json(&end.last));
            json!({
                "history": end.history.number, "firstTxid": first, "newest": last,
                "isCut": end.is_cut,
            })
        }));
        let newest = current.or(histories.last().map(|end| end.last));
        listed.push(json!({
            "name": name, "oldest": when::json(&oldest), "newest": newest.as_ref().map(when::json),
            "isCurrent": current.is_some(), "histories": others,
        }));
        let others = histories
            .iter()
            .map(|end| (end.last, Some(end.history.number)));
        for (last, history) in current.map(|it| (it, None)).into_iter().chain(others) {
            let [from, to] = [oldest, last].map(|state| show_time(state.time_ms));
            let txid = last.pos.txid.to_string();
            rows.push((
                [name.clone(), from, to, txid, size(&last)],
                history,
                String::new(),
            ));
        }
    }
    let text = with_histories(["DATABASE", "OLDEST", "NEWEST", "TXID", "SIZE"], &rows);
    let json = json!({"url": url, "databases": listed, "deploys": deploys});
    Ok(code.max(output.done((text + &deploy::list(deploys)).trim_end(), &json)))
}
