//! `litefs run`: starts a program once the node beside it is ready.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use hyper::StatusCode;
use hyper::upgrade::Upgraded;
use litefs_sqlite_format::locks::{HALT, OfdLocks};

use super::NodeArgs;
use litefs_api::info::NodeInfo;
use litefs_base::files::with_suffix;
use litefs_base::timeouts::HANDOFF_RESPONSE;
use litefs_exec::ExecError;
use litefs_rpc::client::{Client, ClientError};
use litefs_rpc::cluster::{AWAKE_PATH, HELD, HOLD_PATH, HOLD_PROTOCOL, MOVED, Peer};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the node may take to say whether it still has the role, or stays awake.
const LAST_LOOK: Duration = Duration::from_secs(5);

/// Run a program once the mount is ready.
///
/// The program replaces this process, so its exit code and signals are its own. With a halt lock,
/// with --promote or on a node that may sleep, this process stays until the program ends, passes
/// signals on to it, and ends with its exit code.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// Make this node the primary first, and keep the role here until the program ends.
    #[arg(long)]
    promote: bool,
    /// Do nothing unless this node may be the primary.
    #[arg(long)]
    if_candidate: bool,
    /// Let the program write this database on this node, while other writers wait. Give its path in
    /// the mount.
    #[arg(long, value_name = "PATH", conflicts_with = "promote")]
    with_halt_lock_on: Option<PathBuf>,
    /// How long to wait for the node to be ready, such as 30s or 2m.
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = litefs_config::parse_duration)]
    wait: Duration,
    /// Print each step.
    #[arg(short, long)]
    verbose: bool,
    /// Program to run, and its arguments.
    #[arg(last = true, value_name = "CMD", required = true)]
    command: Vec<OsString>,
}

/// What to do once the node is ready.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Exec,
    Skip,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    let (decision, hold) = super::block_on(decide(args))?;
    if decision == Decision::Skip {
        eprintln!("litefs: node is not a candidate, program skipped");
        return Ok(0);
    }
    let awake = super::block_on(keep_awake(args))?;
    let halted = args.with_halt_lock_on.as_ref();
    let lock = halted.map(|db| take_halt_lock(args, db)).transpose()?;
    if lock.is_none() && hold.is_none() && awake.is_none() {
        return Err(exec(&args.command).into());
    }
    let code = super::child::run(&args.command)?;
    if hold.is_some() {
        super::block_on(warn_if_role_is_gone(args))?;
    }
    Ok(code)
}

/// Asks a node that sleeps at times to stay until the program has ended. Others have no such route.
async fn keep_awake(args: &Args) -> anyhow::Result<Option<Upgraded>> {
    let client = Client::new(args.node.url.clone());
    let asking = client.upgrade(AWAKE_PATH, HOLD_PROTOCOL);
    let cause = match tokio::time::timeout(LAST_LOOK, asking).await {
        Ok(Ok(hold)) => return Ok(Some(hold)),
        Ok(Err(error @ ClientError::Status { status, .. })) => match status {
            StatusCode::CONFLICT => return Err(error.into()),
            StatusCode::NOT_FOUND => return Ok(None),
            _ => error.to_string(),
        },
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {LAST_LOOK:?}"),
    };
    eprintln!(
        "litefs: cannot keep this node awake ({cause}). With `sleep` in litefs.yml, it may end \
         before the program: check that the program finishes"
    );
    Ok(None)
}

/// Says so if a failover has ended the role while the program ran.
async fn warn_if_role_is_gone(args: &Args) -> anyhow::Result<()> {
    let client = Client::new(args.node.url.clone());
    let info = tokio::time::timeout(LAST_LOOK, client.get_json::<NodeInfo>("/info")).await;
    if !matches!(info, Ok(Ok(info)) if info.is_primary) {
        eprintln!(
            "litefs: this node lost the primary's role while the program ran: check that its \
             writes took place, and see `litefs status` and `litefs lost list`"
        );
    }
    Ok(())
}

/// Takes the halt lock of a database. It ends with the descriptor, which no program inherits.
fn take_halt_lock(args: &Args, db: &Path) -> anyhow::Result<File> {
    let path = with_suffix(db, "-lock");
    let file = OpenOptions::new().read(true).write(true).open(&path);
    let file = file.with_context(|| {
        format!(
            "-with-halt-lock-on: open {}: name a database by its path in the mount, one that the primary has",
            path.display()
        )
    })?;
    if file.metadata().is_ok_and(|m| m.len() > 0) {
        bail!(
            "-with-halt-lock-on: {} is a file of its own, so {} has no halt lock: rename that file",
            path.display(),
            db.display()
        );
    }
    args.say("waiting for the halt lock");
    let (done, is_done) = std::sync::mpsc::channel();
    let waiting = file.try_clone()?;
    // A lock belongs to what both descriptors stand for. Should it come too late, it ends with this
    // process.
    let waiter = std::thread::spawn(move || done.send(OfdLocks::new(waiting.as_fd()).write(HALT)));
    match is_done.recv_timeout(args.wait) {
        Ok(locked) => {
            // Signals are to find this thread alone.
            let _ = waiter.join();
            locked.with_context(|| format!("lock {}", path.display()))?;
        }
        Err(_) => bail!(
            "-with-halt-lock-on: cannot get the lock of {} within {:?}: another program has it, \
             here or on another node, or there is no primary; see the log of this node",
            db.display(),
            args.wait
        ),
    }
    Ok(file)
}

/// Also returns the connection that keeps the primary's role on the node, for `--promote`.
async fn decide(args: &Args) -> anyhow::Result<(Decision, Option<Upgraded>)> {
    if let Some(db) = &args.with_halt_lock_on
        && !args.if_candidate
    {
        // The lock needs only the mount, and the API may be at another address.
        let client = Client::new(args.node.url.clone());
        tokio::select! {
            biased;
            () = wait_for_lock_file(with_suffix(db, "-lock")) => {}
            ready = wait_until_ready(&client, args.wait) => drop(ready?),
        }
        // The mount tells the library whether it has a job. The lock works without it.
        let _ = litefs_exec::preload::install(None);
        return Ok((Decision::Exec, None));
    }
    args.say("waiting for the node to be ready");
    let client = Client::new(args.node.url.clone());
    let info = wait_until_ready(&client, args.wait).await?;
    if args.if_candidate && !info.candidate {
        return Ok((Decision::Skip, None));
    }
    if args.with_halt_lock_on.is_none() {
        enter_region(&info)?;
    }
    if info.preloads
        && let Err(why) = litefs_exec::preload::install(info.preload_parent.as_deref())
    {
        eprintln!(
            "litefs: the program lacks the library, so its writes may fail on a replica, and its \
             calls do not wait for its commits: {why}"
        );
    }
    let hold = match args.promote {
        true => hold_role(&client).await,
        false => Ok(None),
    };
    // The role may have left before the hold began.
    if args.promote && (!info.is_primary || matches!(hold, Ok(Some(_)))) {
        args.say("making this node the primary");
        promote(&client, info.primary.map(|p| p.hostname), args.wait).await?;
    }
    let hold = hold.unwrap_or_else(|error| {
        let why = litefs_base::chain(&error);
        eprintln!("litefs: the primary's role may move while the program runs: {why}");
        None
    });
    if args.promote {
        wait_for_links(&client, args.wait).await?;
    }
    args.say("node is ready, starting the program");
    Ok((Decision::Exec, hold))
}

/// Under `litefs dev`, goes into the region's copy of the project. In the project itself, the
/// program would change the user's original database.
fn enter_region(info: &NodeInfo) -> anyhow::Result<()> {
    let own = std::env::current_dir().ok();
    if let Some(copy) = own.and_then(|own| super::dev::files::in_region(info.path.as_ref(), &own)) {
        let shown = copy.display();
        std::env::set_current_dir(&copy).with_context(|| format!("enter {shown}"))?;
        eprintln!("litefs: the program runs in this region's copy of the project, {shown}");
    }
    Ok(())
}

/// Waits until the program's paths lead into the mount. A link with `if-primary` is made only
/// after a promotion, and a write before that would stay on this node.
async fn wait_for_links(client: &Client, limit: Duration) -> anyhow::Result<()> {
    let began = Instant::now();
    while wait_until_ready(client, limit).await?.lacks_links {
        if began.elapsed() > limit {
            bail!(
                "-promote: an entry `litefs link` has not succeeded within {limit:?}: see `litefs status`"
            );
        }
        #[expect(clippy::disallowed_methods, reason = "polls a node")]
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Asks the node to keep the primary's role. A fixed primary has no such route, and needs none.
async fn hold_role(client: &Client) -> Result<Option<Upgraded>, ClientError> {
    match client.upgrade(HOLD_PATH, HOLD_PROTOCOL).await {
        Err(ClientError::Status { status, .. }) if status == StatusCode::NOT_FOUND => Ok(None),
        hold => hold.map(Some),
    }
}

/// Waits until a halt lock can be opened, which takes a running node that has the database.
async fn wait_for_lock_file(path: PathBuf) {
    while OpenOptions::new().write(true).open(&path).is_err() {
        #[expect(clippy::disallowed_methods, reason = "polls a node")]
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Makes the node the primary; writes are open then. Waits at most `limit` for a command that holds
/// the role on another node.
async fn promote(client: &Client, primary: Option<String>, limit: Duration) -> anyhow::Result<()> {
    let began = Instant::now();
    let promoted = loop {
        match tokio::time::timeout(HANDOFF_RESPONSE, client.post_json::<Peer>("/promote")).await {
            Ok(Err(ClientError::Status { body, .. }))
                if [HELD, MOVED].iter().any(|why| body.contains(why))
                    && began.elapsed() < limit => {}
            promoted => break promoted,
        }
        #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    match promoted {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(ClientError::Status { status, .. })) if status == StatusCode::NOT_FOUND => bail!(
            "-promote: the primary is fixed (lease.type: static): run the program on the primary (hostname {})",
            primary.as_deref().unwrap_or("unknown")
        ),
        Ok(Err(error)) => Err(anyhow::Error::from(error).context("-promote")),
        Err(_) => bail!("-promote: no answer within {HANDOFF_RESPONSE:?}: see `litefs status`"),
    }
}

/// Asks again and again until the node says that it is ready, or `limit` has passed.
async fn wait_until_ready(client: &Client, limit: Duration) -> anyhow::Result<NodeInfo> {
    let mut last = None;
    let ready = async {
        loop {
            match client.get_json::<NodeInfo>("/info").await {
                Ok(info) if info.ready => return info,
                Ok(_) => last = None,
                Err(error) => last = Some(error),
            }
            #[expect(clippy::disallowed_methods, reason = "polls a node")]
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    match tokio::time::timeout(limit, ready).await {
        Ok(info) => Ok(info),
        Err(_) => Err(not_ready(client, limit, last)),
    }
}

fn not_ready(client: &Client, limit: Duration, last: Option<ClientError>) -> anyhow::Error {
    let what = format!("node at {} not ready within {limit:?}", client.url());
    match last {
        None => anyhow::anyhow!("{what}: it answers but has not reached its primary; see its log"),
        Some(error) => anyhow::Error::from(error).context(format!(
            "{what}: is `litefs mount` running, and is -url right?"
        )),
    }
}

/// Becomes the program; returns only if that fails.
fn exec(command: &[OsString]) -> ExecError {
    let (program, args) = command.split_first().expect("clap requires a command");
    let source = super::child::prepare(program, args).exec();
    ExecError::start(&program.to_string_lossy(), source)
}

impl Args {
    fn say(&self, what: &str) {
        if self.verbose {
            eprintln!("litefs: {what}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::serve;
    use super::super::{Command, parse};
    use super::*;
    use axum::{Json, Router, routing};
    use litefs_api::info::PrimaryInfo;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    fn args(line: &str) -> Args {
        let words = format!("litefs run {line} -- app -v");
        let words = words.split_whitespace().map(OsString::from);
        match parse(words).unwrap().command {
            Command::Run(args) => args,
            other => panic!("{other:?}"),
        }
    }

    /// A node that is ready from its third answer on.
    async fn node(info: NodeInfo) -> NodeArgs {
        let asked = Arc::new(AtomicUsize::new(0));
        let get = async move || {
            let ready = info.ready && asked.fetch_add(1, Ordering::Relaxed) >= 2;
            Json(NodeInfo {
                ready,
                ..info.clone()
            })
        };
        NodeArgs {
            url: serve(Router::new().route("/info", routing::get(get))).await,
        }
    }

    async fn decided(flags: &str, info: NodeInfo) -> Result<Decision, String> {
        let args = Args {
            node: node(info).await,
            ..args(flags)
        };
        let decided = decide(&args).await.map(|(decision, _)| decision);
        decided.map_err(|error| format!("{error:#}"))
    }

    fn primary() -> NodeInfo {
        NodeInfo {
            is_primary: true,
            candidate: true,
            ready: true,
            ..NodeInfo::default()
        }
    }

    fn replica() -> NodeInfo {
        let primary = Some(PrimaryInfo {
            hostname: "db1".to_owned(),
        });
        NodeInfo {
            primary,
            ready: true,
            ..NodeInfo::default()
        }
    }

    #[tokio::test]
    async fn waits_then_runs() {
        assert_eq!(decided("", replica()).await, Ok(Decision::Exec));
        assert_eq!(
            decided("-if-candidate", primary()).await,
            Ok(Decision::Exec)
        );
        assert_eq!(
            decided("-if-candidate -promote", replica()).await,
            Ok(Decision::Skip)
        );
    }

    #[tokio::test]
    async fn promote_is_nothing_to_do_on_the_primary_and_refused_where_that_is_fixed() {
        assert_eq!(decided("-promote", primary()).await, Ok(Decision::Exec));
        let want = "-promote: the primary is fixed (lease.type: static): \
                    run the program on the primary (hostname db1)";
        assert_eq!(decided("-promote", replica()).await, Err(want.to_owned()));
    }

    #[tokio::test]
    async fn the_wait_is_bounded_and_says_why() {
        let starting = NodeInfo {
            ready: false,
            ..primary()
        };
        let error = decided("-wait 1ms", starting).await.unwrap_err();
        assert!(
            error.contains("not ready within 1ms: it answers"),
            "{error}"
        );
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        drop(listener);
        let args = args(&format!("-wait=150ms -url http://127.0.0.1:{port}"));
        let error = format!("{:#}", decide(&args).await.unwrap_err());
        assert!(error.contains("is `litefs mount` running"), "{error}");
        assert!(error.contains("onnection refused"), "{error}");
    }

    #[test]
    fn a_halt_lock_is_of_a_database_in_a_mount() {
        let db = PathBuf::from("/no/such/a.db");
        let error = take_halt_lock(&args("-with-halt-lock-on /no/such/a.db"), &db).unwrap_err();
        assert!(
            error
                .to_string()
                .contains("open /no/such/a.db-lock: name a database"),
            "{error}"
        );
        assert_eq!(args("-v").command, ["app", "-v"]);
    }

    #[test]
    fn a_program_that_does_not_exist_is_named() {
        let error = exec(&["/no/such/program".into()]);
        assert_eq!(error.to_string(), "start program `/no/such/program`");
    }
}
