//! `litefs restore`: brings back a state of a database, into a file or into the cluster.

mod before_deploy;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use indicatif::HumanBytes;
use litefs_backup::store::Files;
use litefs_backup::{
    Catalog, Contents, Error, Member, Moment, Pace, PartialFile, Plan, Restored, Target, show_time,
};
use serde_json::{Value, json};

use super::source::{First, Source, SourceArgs, post};
use super::when::{self, When};
use crate::output::Output;
use crate::{DEFAULT_PORT, block_on, import};
use litefs_api::backup::{BackedUp, Copied, show_privacy};
use litefs_base::disk::{Disk, RealDisk};
use litefs_base::files::{if_found, with_suffix};
use litefs_base::shell;
use litefs_base::{DbName, FILES_DB, parallel, progress};
use litefs_config::NodeUrl;

/// Restore a database from the backup: its newest state, or that of a time or a transaction.
///
/// Every page is checked against the checksum of that state. A restore into a file that was
/// interrupted continues where it stopped. A restore into the cluster is one transaction that all
/// nodes follow, and it prints the command that undoes it.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("to").args(["file", "into_cluster", "dry_run", "before_deploy"]).required(true).multiple(true))]
pub(crate) struct Args {
    /// The database, by its path in the mount.
    #[arg(long, value_name = "NAME", required_unless_present_any = ["all", "path", "before_deploy"])]
    db: Option<DbName>,
    /// A replicated file or directory, by its path in the mount. With -o, FILE is a directory.
    #[arg(long = "file", value_name = "PATH", value_parser = super::files::path_in_mount,
        conflicts_with_all = ["db", "all", "into_cluster"])]
    path: Option<PathBuf>,
    /// All databases of the backup, one after the other, and the replicated files. With -o, FILE
    /// is a directory.
    #[arg(long, conflicts_with_all = ["db", "txid", "history"], default_value_if("before_deploy", "true", "true"))]
    all: bool,
    /// Take the last deploy back, and discard all later commits. This implies --all and
    /// --into-cluster. With --dry-run it only counts those commits.
    #[arg(long, conflicts_with_all = ["db", "path", "timestamp", "txid", "history", "file", "from"])]
    before_deploy: bool,
    /// With --before-deploy: take back the last deploy of this release, and all later ones.
    #[arg(long, value_name = "ID", requires = "before_deploy")]
    release: Option<String>,
    /// With --before-deploy: do not ask, even if later deploys have failed or rolled back.
    #[arg(long, requires = "before_deploy")]
    yes: bool,
    /// The state at this time: "2026-12-01 14:00", "2026-12-01T14:00:00Z" or "5 minutes ago".
    /// Without a zone, that of this machine is assumed.
    #[arg(long, value_name = "TIME", value_parser = when::time, conflicts_with = "txid")]
    timestamp: Option<Moment>,
    /// The state after this transaction: 16 hex digits, or a decimal number.
    #[arg(long, value_name = "TXID", value_parser = litefs_backup::parse_txid)]
    txid: Option<litefs_ltx::Txid>,
    /// Take the state from this history of the backup, as `litefs backup list` numbers it. The
    /// default is the history that the cluster has now.
    #[arg(long, value_name = "N")]
    history: Option<u32>,
    /// Write the database into this file.
    #[arg(
        short = 'o',
        long = "output",
        value_name = "FILE",
        conflicts_with = "into_cluster"
    )]
    file: Option<PathBuf>,
    /// Replace the database on all nodes.
    #[arg(long, default_value_if("before_deploy", "true", "true"))]
    into_cluster: bool,
    /// Replace FILE if it exists.
    #[arg(long, requires = "file")]
    force: bool,
    /// Only say which state would be restored, and how much would be downloaded.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    output: Output,
}

/// The result of one database's restore, for people and for programs.
type Done = (String, Value);

pub(crate) fn run(args: &Args) -> anyhow::Result<i32> {
    litefs_base::memory::tune_allocator();
    if args.before_deploy {
        return before_deploy::run(args);
    }
    let code = restore(args)?;
    if args.into_cluster && !args.dry_run {
        block_on(async {
            crate::deploy::note_migration(&args.source.node).await;
            Ok(())
        })?;
    }
    Ok(code)
}

fn restore(args: &Args) -> anyhow::Result<i32> {
    let when = (args.timestamp.clone().map(When::Time)).or(args.txid.map(When::Txid));
    let target = when::target(when.as_ref());
    if let Some(path) = &args.path {
        return restore_files(args, path, target);
    }
    let Some(db) = &args.db else {
        return restore_all(args, target);
    };
    let (text, json) = match args.is_for_primary() {
        true => ask_primary(args, db, target)?,
        false => {
            (args.file.iter()).try_for_each(|file| check_output(file, args.force))?;
            let source = args.source.open(First::One(db))?;
            let plan = plan(args, &source, db, target)?;
            restore_here(args, &source, db, &plan, args.file.as_deref())?
        }
    };
    Ok(args.output.done(text, &json))
}

impl Args {
    /// Returns whether the primary finds the state itself, in its log or in its own backup.
    fn is_for_primary(&self) -> bool {
        self.into_cluster && self.source.from.is_none() && !self.dry_run
    }

    /// Refuses a state that this restore must not give.
    fn check(&self, plan: Plan) -> Result<Plan, Error> {
        match self.into_cluster {
            true => plan.undiverged()?.existing(),
            false => plan.existing(),
        }
    }
}

/// Restores the replicated files at and below a path.
fn restore_files(args: &Args, only: &Path, target: Target) -> anyhow::Result<i32> {
    let db = DbName::files();
    let source = args.source.open(First::One(&db))?;
    let plan =
        plan(args, &source, &db, target).context("find the replicated files in the backup")?;
    let Some(dir) = args.file.as_deref().filter(|_| !args.dry_run) else {
        let (text, json) = restore_here(args, &source, &db, &plan, None)?;
        return Ok(args.output.done(text, &json));
    };
    check_output(&dir.join(db.as_str()), true)?;
    let state = plan.state;
    let output = super::files::Output {
        dir,
        only,
        may_replace: args.force,
    };
    let (text, mut json) = output.unpack(&*source.files, &plan, &|_| None)?;
    json["state"] = when::json(&state);
    Ok(args
        .output
        .done(format!("{text}, as of {}", show_time(state.time_ms)), &json))
}

const FILES_NOTE: &str =
    "To undo it, run all of those commands: otherwise rows and files disagree.";

/// Restores all databases to one moment. Changes nothing unless the backup has that moment of each.
fn restore_all(args: &Args, target: Target) -> anyhow::Result<i32> {
    let source = args.source.open(First::All)?;
    let (plans, absent) = plan_all(args, &source, target)?;
    let file_of = |db: &DbName| Some(args.file.as_ref()?.join(db.as_str()));
    for file in plans.iter().filter_map(|(db, _)| file_of(db)) {
        check_output(&file, args.force)?;
    }
    let (mut done, mut files) = (Vec::new(), None);
    let txid_of = |name: &str| {
        let found = plans.iter().find(|(db, _)| db.as_str() == name);
        found.map(|(_, plan)| plan.state.pos.txid.0)
    };
    let restored = plans.iter().try_for_each(|(db, plan)| {
        // The files come first, so a database finds its directory with the right owner and mode.
        if let Some(dir) = args
            .file
            .as_deref()
            .filter(|_| db.is_files() && !args.dry_run)
        {
            let output = super::files::Output {
                dir,
                only: Path::new(""),
                may_replace: args.force,
            };
            when::warn_if_diverged(plan.diverged.is_some());
            let (text, written) = output.unpack(&*source.files, plan, &txid_of)?;
            let mut json = when::json(&plan.state);
            (json["db"], json["isDiverged"]) = (json!(FILES_DB), json!(plan.diverged.is_some()));
            (json["path"], json["resumedBytes"]) = (written["path"].clone(), json!(0));
            files = Some(written);
            done.push((text, json));
            return Ok(());
        }
        let file = file_of(db);
        if let Some(dir) = file
            .as_deref()
            .and_then(Path::parent)
            .filter(|_| !args.dry_run)
        {
            fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        }
        let one = match args.is_for_primary() {
            true => ask_primary(args, db, target),
            false => restore_here(args, &source, db, plan, file.as_deref()),
        };
        done.push(
            one.with_context(|| format!("{db} and the databases after it are not restored"))?,
        );
        anyhow::Ok(())
    });
    // The commands that undo the first restores matter most after a failure.
    let (mut lines, databases): (Vec<_>, Vec<_>) = done.into_iter().unzip();
    let left_out = |db: &String| format!("left out {db}, which was not in the backup then");
    let was_file =
        |db: &&String| files.is_some() && args.file.iter().any(|it| it.join(db).exists());
    lines.extend(absent.iter().filter(|db| !was_file(db)).map(left_out));
    let can_undo = databases.iter().any(|it| it["undo"].is_string());
    if can_undo && plans.iter().any(|(db, _)| db.is_files()) {
        lines.push(FILES_NOTE.to_owned());
    }
    let mut json = json!({"databases": databases, "absent": absent});
    if let Some(files) = files {
        json["files"] = files;
    }
    let code = args.output.done(lines.join("\n"), &json);
    restored.map(|()| code)
}

/// The plans of the databases that existed at a moment, and the names of the others.
type Plans = (Vec<(DbName, Plan)>, Vec<String>);

fn plan_all(args: &Args, source: &Source, target: Target) -> anyhow::Result<Plans> {
    let (files, _spinner) = (&*source.files, progress::spinner("searching the backup"));
    let Contents { mut databases, .. } = super::list::contents(&source.url, files)?;
    databases.retain(|member| !member.is_dropped());
    let find = |member: &Member| {
        if target == Target::Newest {
            return member.last_state(files);
        }
        let catalog = Catalog::open(files, &member.name)?;
        match catalog.began_after(target)? {
            true => Ok(None),
            false => catalog.plan(target).map(Some),
        }
    };
    // The backup may still grow, and the files must not be older than the rows.
    databases.sort_by_key(|member| member.name == FILES_DB);
    let (rows, last) = databases.split_at(databases.partition_point(|it| it.name != FILES_DB));
    let mut found = parallel::map(rows, find);
    found.extend(last.iter().map(find));
    let (mut plans, mut absent) = (Vec::new(), Vec::new());
    for (member, found) in databases.into_iter().zip(found) {
        let checked = |plan: Plan| (plan.state.page_count > 0).then(|| args.check(plan));
        let plan = found.and_then(|plan| plan.and_then(checked).transpose());
        match plan.context("nothing was restored; --db restores one database at a time")? {
            Some(plan) => plans.push((member.name.parse()?, plan)),
            None => absent.push(member.name),
        }
    }
    anyhow::ensure!(
        !plans.is_empty(),
        "the backup has no database of that time; `litefs backup list --db NAME` shows when one begins"
    );
    // A restored row must find its file.
    plans.sort_by_key(|(db, _): &(DbName, Plan)| !db.is_files());
    Ok((plans, absent))
}

fn ask_primary(args: &Args, db: &DbName, target: Target) -> anyhow::Result<Done> {
    let query = [("name", db.to_string())].into_iter();
    let query = query.chain(when::parameters(target, args.history));
    let mut done: Copied = super::ask(&args.source.node, "/v1/restore", query, "restoring")?;
    done.left_files &= !args.all;
    Ok(report_cluster(args, db, &done))
}

/// Downloads a state into a file or the cluster, or only describes it.
fn restore_here(
    args: &Args,
    source: &Source,
    db: &DbName,
    plan: &Plan,
    file: Option<&Path>,
) -> anyhow::Result<Done> {
    let is_last = plan.is_last && args.txid.is_none() && args.history.is_none();
    if let Some(why) = source.upload_failure.as_ref().filter(|_| is_last) {
        eprintln!(
            "note: this is the backup's last state, and the cluster may have later commits: {why}"
        );
    }
    let is_diverged = plan.diverged.is_some();
    when::warn_if_diverged(is_diverged);
    let describe = |state: litefs_backup::State| {
        let mut json = when::json(&state);
        (json["db"], json["isDiverged"]) = (json!(db.as_str()), json!(is_diverged));
        let (txid, time) = (state.pos.txid.to_string(), show_time(state.time_ms));
        (when::words(&txid, &time, state.file_len()), json)
    };
    if args.dry_run {
        let (downloads, (words, mut json)) = (plan.downloads(), describe(plan.state));
        let (count, len) = (downloads.len(), downloads.iter().map(|(_, len)| len).sum());
        json["files"] = downloads
            .iter()
            .map(|(key, len)| json!({"key": key, "bytes": len}))
            .collect();
        let text = format!(
            "would restore {db} at {words}\nwould download {} in {count} file(s) from {}",
            HumanBytes(len),
            source.url
        );
        return Ok((text, json));
    }
    let Some(file) = file else {
        return import_into_cluster(args, &*source.files, db, plan);
    };
    let restored = write_file(&*source.files, plan, file)?;
    let (words, mut json) = describe(restored.state);
    (json["path"], json["resumedBytes"]) =
        (json!(file.to_string_lossy()), json!(restored.resumed_len));
    let text = format!("restored {db} at {words}, into {}", file.display());
    Ok((text, json))
}

fn plan(args: &Args, source: &Source, db: &DbName, target: Target) -> anyhow::Result<Plan> {
    let (files, _spinner) = (&*source.files, progress::spinner("searching the backup"));
    let catalog = Catalog::of_history(files, db.as_str(), args.history);
    let plan = catalog.and_then(|it| args.check(it.plan(target)?));
    if plan
        .as_ref()
        .is_err_and(|error| error.to_string().contains("has no database"))
    {
        super::list::contents(&source.url, files)?; // the URL may be wrong, and not the name
    }
    plan.with_context(|| source.url.clone())
}

fn check_output(file: &Path, may_replace: bool) -> anyhow::Result<()> {
    let shown = file.display();
    anyhow::ensure!(!file.is_dir(), "{shown} is a directory: name a file");
    anyhow::ensure!(
        file.metadata().ok().is_none_or(|found| found.is_file()),
        "{shown} is not a regular file"
    );
    // Only a mount of litefs has the file `.lag`.
    let is_in_mount = std::path::absolute(file)?
        .ancestors()
        .any(|dir| dir.join(".lag").is_file());
    anyhow::ensure!(
        !is_in_mount,
        "{shown} is in the mount: use --into-cluster, or `litefs branch`. Restore single files \
         elsewhere, and copy them in"
    );
    anyhow::ensure!(
        may_replace || !file.exists(),
        "{shown} exists already: --force replaces it"
    );
    Ok(())
}

/// Restores into a file beside `path`, and then gives it that name.
fn write_file(files: &dyn Files, plan: &Plan, path: &Path) -> anyhow::Result<Restored> {
    let partial_path = with_suffix(path, ".partial");
    let written_len =
        (partial_path.metadata()).map_or(0, |it| std::os::unix::fs::MetadataExt::blocks(&it) * 512);
    if let Some(dir) = std::path::absolute(path)?.parent() {
        litefs_files::check_output(dir, plan.state.file_len().saturating_sub(written_len))?;
    }
    let (partial, bar) = (
        PartialFile::open(&partial_path)?,
        progress::spinner("restoring"),
    );
    progress::count_bytes(&bar, plan.downloads().iter().map(|(_, len)| len).sum());
    let restored = match partial.fill(files, plan, Pace::FAST, &mut |len| bar.inc(len)) {
        Err(error) if partial.can_resume() => {
            let rest = partial_path.display();
            anyhow::bail!("{error}; run the command again to continue, or remove {rest}*");
        }
        restored => restored.inspect_err(|_| partial.remove())?,
    };
    let name = || {
        // SQLite would play an old WAL or journal into the restored file.
        for suffix in ["-wal", "-shm", "-journal"] {
            if_found(fs::remove_file(with_suffix(path, suffix)))?;
        }
        let (from, to) = (
            std::path::absolute(&partial_path)?,
            std::path::absolute(path)?,
        );
        RealDisk.rename(litefs_store::steps::ADOPT_RENAME, &from, &to)
    };
    name().with_context(|| format!("write {}", path.display()))?;
    Ok(restored)
}

/// Restores another backup than the cluster's own into a temporary file, and imports that.
fn import_into_cluster(
    args: &Args,
    files: &dyn Files,
    db: &DbName,
    plan: &Plan,
) -> anyhow::Result<Done> {
    let (node, name) = (&args.source.node, db.as_str());
    let private = litefs_backup::private(files, name, plan.state.pos.txid)?;
    let left_files =
        !args.all && !db.is_files() && Catalog::open(files, FILES_DB)?.newest_history().is_some();
    let path = std::env::temp_dir().join(format!("litefs-restore-{:016x}", rand::random::<u64>()));
    let import = || {
        let state = write_file(files, plan, &path)?.state;
        // A cluster may have no backup, or no such database yet.
        if post::<BackedUp>(node, "/v1/backup/now", &[("name", name)]).is_err() {
            eprintln!(
                "note: the cluster has no backup of {name}, so this restore cannot be undone"
            );
        }
        let (file, bar) = (File::open(&path)?, progress::spinner("importing"));
        let query = [("name", name), ("restore", &show_privacy(private))];
        let response = block_on(import::send(node, &query, file, &bar))?;
        anyhow::Ok((state, serde_json::from_slice::<Value>(&response)?))
    };
    let imported = import();
    for suffix in ["", ".partial", ".partial.json"] {
        // Most of these do not exist.
        let _ = fs::remove_file(with_suffix(&path, suffix));
    }
    let (state, response) = imported?;
    if private.is_some() && response.get("undoTxid").is_none() {
        eprintln!("note: {name} was private, which the primary's release ignores: run chmod on it");
    }
    let done = Copied {
        txid: state.pos.txid.to_string(),
        timestamp: show_time(state.time_ms),
        bytes: state.file_len(),
        source: "backup".to_owned(),
        is_diverged: false,
        undo_txid: response["undoTxid"].as_str().map(str::to_owned),
        left_files,
    };
    Ok(report_cluster(args, db, &done))
}

fn report_cluster(args: &Args, db: &DbName, done: &Copied) -> Done {
    when::warn_if_diverged(done.is_diverged);
    if done.left_files {
        eprintln!(
            "note: replicated files are not restored, so a restored row may name a file that is \
             gone. `litefs restore --all --timestamp TIME` restores rows and files of one moment"
        );
    }
    let (db, url) = (db.as_str(), &args.source.node.url);
    let undo = done.undo_txid.as_ref().map(|txid| {
        let (db, txid) = (shell::flag("db", db), shell::word(txid));
        let mut line = format!("litefs restore {db} --txid {txid} --into-cluster");
        if *url != NodeUrl::new("localhost", DEFAULT_PORT) {
            line += &format!(" {}", shell::flag("url", &url.to_string()));
        }
        line
    });
    let state = when::words(&done.txid, &done.timestamp, done.bytes);
    let next = undo
        .as_ref()
        .map_or_else(String::new, |undo| format!("\nto undo this: {undo}"));
    let mut json = json!(done);
    (json["db"], json["undo"]) = (json!(db), json!(undo));
    let text = format!("restored {db} at {state}, into the cluster{next}");
    (text, json)
}
