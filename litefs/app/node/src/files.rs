//! Connects the replicated files to the node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::runtime::Handle;

use litefs_api::files::{FilesStatus, VerifiedFiles};
use litefs_cluster::election::Election;
use litefs_config::Resolved;
use litefs_db::{NodeContext, Trust};
use litefs_files::{Agreement, Files, Settings};
use litefs_rpc::cluster::Overview;
use litefs_store::Store;
use litefs_store::data_dir::DataDir;

/// How long a node that has caught up waits for the primary to begin the table of files.
const BEGINNING: Duration = Duration::from_secs(3);

/// Opens the files of a node that has the section.
pub(crate) fn open(
    config: &Resolved,
    (node, store): (&Arc<NodeContext>, &Arc<Store>),
    data_dir: &DataDir,
    trust: Trust,
) -> anyhow::Result<Option<Arc<Files>>> {
    let context = || {
        format!(
            "open the list of placed files in {}",
            config.data.dir.display()
        )
    };
    let Some(section) = config.fuse.files.clone() else {
        return litefs_files::forget_placed(&config.data.dir)
            .map(|()| None)
            .with_context(context);
    };
    let settings = Settings {
        section,
        follows: config.lease.databases.clone(),
        data_dir: config.data.dir.clone(),
        tmp: data_dir.tmp(),
        trust,
    };
    let files = Files::open(node.clone(), store.clone(), settings).with_context(context)?;
    let known = Arc::downgrade(&files);
    store.leave_out_of_survey(Box::new(move |path| {
        known.upgrade().is_some_and(|it| it.accounts_for(path))
    }));
    Ok(Some(files))
}

/// Returns the check that all members have a section. A member without it could become the primary,
/// and keep new files to itself.
pub(crate) fn agreement(election: Option<Arc<Election>>) -> Agreement {
    let runtime = Handle::current();
    Box::new(move |section| {
        let Some(election) = election.clone() else {
            return Ok(());
        };
        // The runtime drops the task when the node stops.
        let (section, (answer, answered)) = (section.to_owned(), std::sync::mpsc::channel());
        runtime.spawn(async move { answer.send(ask_members(&election, &section).await) });
        answered
            .recv_timeout(BEGINNING * 2)
            .unwrap_or_else(|_| Err("the other nodes do not answer".into()))
    })
}

async fn ask_members(election: &Election, section: &str) -> Result<(), String> {
    let view = election.view_with_addresses();
    let others =
        (view.voters.iter().chain(&view.learners)).filter(|(id, _)| **id != election.node_id());
    let asked = others.map(|(_, member)| async move {
        let name = &member.hostname;
        let files_of = |it: Overview| if it.is_witness { Some(section.to_owned()) } else { it.files };
        match election.peers.overview(&member.url).await.map(files_of) {
            Ok(Some(theirs)) if theirs == section => Ok(()),
            Ok(Some(_)) => Err(format!("{name} has other patterns: give all nodes the same")),
            Ok(None) => Err(format!("{name} lacks the section: give all nodes the section")),
            Err(_) => Err(format!("{name} does not say whether it has the section: start it, or remove it with `litefs cluster remove`")),
        }
    });
    futures_util::future::try_join_all(asked).await.map(drop)
}

/// Returns once programs find the cluster's files.
pub(crate) async fn until_placed(files: Option<Arc<Files>>) {
    while let Some(files) = files.clone() {
        if !matches!(
            tokio::task::spawn_blocking(move || files.await_start(BEGINNING)).await,
            Ok(false)
        ) {
            return;
        }
    }
}

fn show(path: &Path) -> String {
    match path.as_os_str().is_empty() {
        true => ".".to_owned(),
        false => path.display().to_string(),
    }
}

/// Describes the files of this node, unless neither it nor its cluster has any.
pub(crate) fn status(files: Option<&Files>, store: &Store, data_dir: &Path) -> Option<FilesStatus> {
    let has_kept = litefs_files::kept::has_any(data_dir);
    let Some(own) = files.map(Files::status) else {
        let refusal = store.files_db().map(|_| {
            "the cluster replicates files, and this node lacks the section: add it. To end their \
             replication, take it from all nodes, and remove .litefs-files in the primary's mount"
                .to_owned()
        });
        let is_due = has_kept || refusal.is_some();
        return is_due.then(|| FilesStatus {
            refusal,
            has_kept,
            ..FilesStatus::default()
        });
    };
    let named = |all: Vec<(PathBuf, String)>| {
        all.into_iter()
            .map(|(path, why)| (show(&path), why))
            .collect()
    };
    Some(FilesStatus {
        is_on: own.is_on,
        refusal: own.refusal,
        count: own.count,
        bytes: own.len,
        is_joining: own.is_joining,
        unstored: named(own.unstored),
        unplaced: named(own.unplaced),
        room: files.and_then(litefs_db::PlacedFiles::room),
        kept_on: (own.kept_on.into_iter().map(litefs_rpc::cluster::show_id)).collect(),
        has_kept,
    })
}

/// Checks all files of this node.
pub(crate) async fn verify(files: Arc<Files>) -> VerifiedFiles {
    let check = move || files.verify().map_err(|error| error.to_string());
    match tokio::task::spawn_blocking(check)
        .await
        .unwrap_or_else(|error| Err(error.to_string()))
    {
        Ok(verified) => VerifiedFiles {
            count: verified.count,
            differing: verified.differing.iter().map(|path| show(path)).collect(),
            error: None,
        },
        Err(error) => VerifiedFiles {
            error: Some(error),
            ..VerifiedFiles::default()
        },
    }
}
