//! Entries with `background`.

#![expect(clippy::disallowed_methods, reason = "tests let time pass")]

use super::*;

const STAYS: &str = "exec sleep 600";

fn background(script: &str, if_primary: bool) -> ExecCommand {
    ExecCommand {
        background: true,
        if_primary,
        ..sh(script)
    }
}

/// A program that tells its process id, and stays.
struct Teller {
    _dir: tempfile::TempDir,
    fifo: std::path::PathBuf,
}

impl Teller {
    fn new() -> Teller {
        let dir = tempfile::tempdir().unwrap();
        let fifo = fifo(dir.path());
        Teller { _dir: dir, fifo }
    }

    fn script(&self, first: &str) -> String {
        format!("{first}; echo $$ >{}; {STAYS}", self.fifo.display())
    }

    /// Waits for its next start, and returns its directory in /proc.
    async fn process(&self) -> std::path::PathBuf {
        Path::new("/proc").join(read_fifo(&self.fifo).await)
    }
}

#[tokio::test]
async fn a_worker_follows_the_role_and_the_web_server_stays() {
    let (worker, web) = (Teller::new(), Teller::new());
    let commands = [
        background(&worker.script("trap '' TERM"), true),
        sh(&web.script(":")),
    ];
    let supervisor = start(&commands, true);
    let server = web.process().await;
    for _ in 0..2 {
        supervisor.grant_role();
        let process = worker.process().await;
        supervisor.revoke_role(Duration::from_millis(50));
        assert!(!process.exists() && server.exists());
    }
    assert_eq!(supervisor.shutdown(PATIENCE).await.unwrap(), 143);
}

#[tokio::test]
async fn a_worker_below_a_shell_is_killed_at_the_same_deadline() {
    let (worker, dir) = (Teller::new(), tempfile::tempdir().unwrap());
    let (script, late) = (dir.path().join("worker"), dir.path().join("late"));
    let on_term = format!("trap 'sleep 4; touch {}' TERM", late.display());
    let text = worker.script(&on_term).replace(STAYS, "sleep 600 & wait");
    std::fs::write(&script, text).unwrap();
    let commands = [
        background(&format!("sh {}; :", script.display()), true),
        sh(STAYS),
    ];
    let supervisor = start(&commands, true);
    supervisor.grant_role();
    let process = worker.process().await;
    supervisor.revoke_role(Duration::from_millis(50));
    assert!(!process.exists() && !late.exists());
    assert_eq!(supervisor.shutdown(PATIENCE).await.unwrap(), 143);
}

#[tokio::test]
async fn a_worker_waits_for_the_migration_of_each_turn() {
    let (dir, worker) = (tempfile::tempdir().unwrap(), Teller::new());
    let log = dir.path().join("log");
    let on_primary = |script: &str| ExecCommand {
        if_primary: true,
        ..sh(script)
    };
    let commands = [
        on_primary(&format!("sleep 0.1; echo migrate >>{}", log.display())),
        background(
            &worker.script(&format!("echo work >>{}", log.display())),
            true,
        ),
        on_primary(STAYS),
    ];
    let supervisor = start(&commands, true);
    for _ in 0..2 {
        supervisor.grant_role();
        worker.process().await;
        supervisor.revoke_role(PATIENCE);
    }
    assert_eq!(
        std::fs::read_to_string(log).unwrap(),
        "migrate\nwork\n".repeat(2)
    );
    assert_eq!(supervisor.shutdown(PATIENCE).await.unwrap(), 0);
}

#[tokio::test]
async fn a_failing_worker_restarts_and_is_shown_but_is_no_failure_of_the_node() {
    let entries = Arc::<Entries>::default();
    let programs = Programs {
        commands: vec![background("exit 7", false), sh(STAYS)],
        is_candidate: true,
        outlives: Box::new(|| false),
        after_setup: Box::new(|| {}),
        report: Box::new(|event| assert!(!matches!(event, ProgramEvent::Failed(_)))),
        entries: entries.clone(),
        lock: None,
    };
    let supervisor = Supervisor::start(programs).unwrap();
    while entries.list()[0].failure.as_deref() != Some("exit code 7") {
        supervisor.hurry();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(entries.list()[1].phase, Phase::Running);
    assert_eq!(supervisor.shutdown(PATIENCE).await.unwrap(), 143);
}

#[tokio::test]
async fn workers_end_with_the_last_entry_whose_code_counts() {
    let (worker, web) = (Teller::new(), Teller::new());
    let supervisor = start(
        &[background(&worker.script(":"), false), sh(&web.script(":"))],
        true,
    );
    let (process, _) = (worker.process().await, web.process().await);
    supervisor.signal(Signal::HUP);
    assert_eq!(supervisor.wait().await.unwrap(), 129);
    assert!(!process.exists());
}

#[tokio::test]
async fn a_restart_after_lost_commits_restarts_the_workers_too() {
    let (worker, web) = (Teller::new(), Teller::new());
    let commands = [
        background(&worker.script("trap '' TERM"), false),
        sh(&web.script(":")),
    ];
    let supervisor = start(&commands, true);
    let before = [worker.process().await, web.process().await];
    supervisor.restart(Duration::from_millis(50));
    assert!(!before.iter().any(|process| process.exists()));
    let after = [worker.process().await, web.process().await];
    supervisor
        .shutdown(Duration::from_millis(50))
        .await
        .unwrap();
    assert!(!after.iter().any(|process| process.exists()));
}
