//! Metrics of the databases and of the process, under the names that LiteFS 0.5 has for them, and
//! those of the node's condition.

use std::sync::atomic::Ordering::Relaxed;

use litefs_base::illness::{Cause, Condition};
use litefs_db::Db;
use litefs_rpc::MetricKind::{self, Counter, Gauge};
use litefs_rpc::MetricsText;
use litefs_store::Store;

type Family = (&'static str, MetricKind, &'static str, fn(&Db) -> f64);

const DAMAGED: &str = "litefs_db_damaged_pages";
const HEALED: &str = "litefs_db_healed_pages_total";
/// The families in which a value above zero is a fault.
const FAULTS: [&str; 2] = [DAMAGED, HEALED];

const OF_DATABASES: [Family; 7] = [
    (
        "litefs_db_commit_count",
        Counter,
        "Transactions that programs committed on this node.",
        |db| db.activity().commit_count.load(Relaxed) as f64,
    ),
    (
        "litefs_db_lag_seconds",
        Gauge,
        "How long the last transaction took from the primary to this node.",
        |db| db.activity().lag_ms.load(Relaxed) as f64 / 1000.0,
    ),
    ("litefs_db_ltx_count", Gauge, "Files of the log.", |db| {
        db.log().file_count() as f64
    }),
    ("litefs_db_ltx_bytes", Gauge, "Size of the log.", |db| {
        db.log().len_bytes() as f64
    }),
    (
        "litefs_db_ltx_reap_count",
        Counter,
        "Files of the log that retention removed.",
        |db| db.activity().reaped_count.load(Relaxed) as f64,
    ),
    (
        DAMAGED,
        Gauge,
        "Pages that are damaged on this disk, and not healed yet.",
        |db| db.damaged_count() as f64,
    ),
    (
        HEALED,
        Counter,
        "Damaged pages that were restored from the log or from another node.",
        |db| db.activity().healed_count.load(Relaxed) as f64,
    ),
];

/// Adds the metrics of the databases and of the process.
pub(super) fn add(store: &Store, text: &mut MetricsText) {
    let databases = store.all();
    for (name, kind, help, value) in OF_DATABASES {
        text.family(name, kind, help);
        for db in databases.iter().filter(|db| db.pos().txid.0 > 0) {
            let value = value(db);
            if text.admit(db.name(), FAULTS.contains(&name) && value > 0.0) {
                text.sample(name, &[("db", db.name().as_str())], value);
            }
        }
    }
    let frames = litefs_stream::frame::sent_count();
    let help = "Frames sent on replication streams.";
    text.count("litefs_http_frame_send_count", help, frames);
    let of_process = [
        (
            "process_cpu_seconds_total",
            Counter,
            "CPU time.",
            cpu_seconds(),
        ),
        (
            "process_resident_memory_bytes",
            Gauge,
            "Resident memory.",
            resident_bytes(),
        ),
        ("process_open_fds", Gauge, "Open files.", open_files()),
    ];
    for (name, kind, help, value) in of_process {
        if let Some(value) = value {
            text.single(name, kind, help, value);
        }
    }
}

/// Adds whether the node is ill, and the free space of its disk.
pub(super) fn add_condition(condition: &Condition, text: &mut MetricsText) {
    let cause = condition.illness().map(|illness| illness.cause);
    text.family(
        "litefs_ill",
        Gauge,
        "1 for the cause of this node's illness.",
    );
    for (each, name) in Cause::ALL {
        text.sample(
            "litefs_ill",
            &[("cause", name)],
            f64::from(cause == Some(each)),
        );
    }
    let (help, is_draining) = ("1 while this node drains.", condition.is_draining());
    text.single("litefs_draining", Gauge, help, f64::from(is_draining));
    if let Some(len) = condition.free_len() {
        let help = "Free space on the disk of data.dir.";
        text.single("litefs_disk_free_bytes", Gauge, help, len as f64);
    }
}

/// Adds what became of the spans, if traces are on.
pub(super) fn add_traces(text: &mut MetricsText) {
    let Some([sent, dropped]) = litefs_traces::counts() else {
        return;
    };
    text.count(
        "litefs_spans_sent_total",
        "Spans that the collector took.",
        sent,
    );
    text.count(
        "litefs_spans_dropped_total",
        "Spans that were lost.",
        dropped,
    );
}

fn cpu_seconds() -> Option<f64> {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Some(std::time::Duration::try_from(time).ok()?.as_secs_f64())
}

fn resident_bytes() -> Option<f64> {
    Some(litefs_base::status_field::<f64>("self", "VmRSS")? * 1024.0)
}

fn open_files() -> Option<f64> {
    Some(std::fs::read_dir("/proc/thread-self/fd").ok()?.count() as f64)
}
