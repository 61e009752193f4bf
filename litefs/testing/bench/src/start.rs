//! `litefs-bench start`: how long the first client of a new, empty node waits.
//!
//! The clock starts before the node's process does. A client asks the node's proxy without a pause,
//! until the primary's program has answered through it, and then until its own program answers.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};

use super::nodes::{Nodes, Paths, Setup, check_host};
use super::report::Distribution;
use litefs_cmd::node_process::wait_until;

/// How long a node may take to copy the database.
const PATIENCE: Duration = Duration::from_secs(600);
/// The size of the transactions that fill the database.
const BATCH_MIB: u32 = 16;
/// The responses of the members' program, and of the new node's.
const THEIRS: &str = "member";
const OWN: &str = "newcomer";

/// Measure how soon a new, empty node answers its first HTTP request.
///
/// Starts its own cluster on this machine, and removes it at the end. Needs root and /dev/fuse.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Number of empty nodes to start, one after the other.
    #[arg(long, value_name = "N", default_value_t = 10)]
    starts: usize,
    /// Size of the database in MiB. The cluster needs eight times as much on disk.
    #[arg(long, value_name = "N", default_value_t = 1024)]
    mib: u32,
    #[command(flatten)]
    paths: Paths,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    check_host()?;
    let setup = Setup {
        program_port: Some(serve(THEIRS)?),
        ..Setup::default()
    };
    let mut nodes = Nodes::start(&args.paths, 3, setup)?;
    let times = measure(args, &mut nodes);
    nodes.finish(times.is_err());
    let (first, own) = times?.into_iter().unzip();
    println!(
        "{} empty nodes, a database of {} MiB",
        args.starts, args.mib
    );
    println!("from the start of the process to the first response:");
    print!("{}", Distribution::new(first).show());
    println!("to the first response of its own program:");
    print!("{}", Distribution::new(own).show());
    Ok(0)
}

/// Returns both times for each start.
fn measure(args: &Args, nodes: &mut Nodes) -> anyhow::Result<Vec<(Duration, Duration)>> {
    fill(nodes, args.mib)?;
    let setup = Setup {
        program_port: Some(serve(OWN)?),
        is_follower: true,
        ..Setup::default()
    };
    let mut times = Vec::new();
    for round in 1..=args.starts {
        let node = nodes.add(setup)?;
        let (port, began) = (node.proxy_port, Instant::now());
        node.start()?;
        let mut first = None;
        wait_until("the node's own program to answer", PATIENCE, || {
            let body = get(port)?;
            if body.is_some() {
                first.get_or_insert_with(|| began.elapsed());
            }
            Ok(body.as_deref() == Some(OWN))
        })?;
        let (first, own) = (first.context("no response")?, began.elapsed());
        eprintln!("start {round}: first response after {first:.1?}, its own after {own:.1?}");
        times.push((first, own));
        nodes.remove_last()?;
    }
    Ok(times)
}

/// Writes bytes that do not compress, and waits until all nodes have them.
fn fill(nodes: &mut Nodes, mib: u32) -> anyhow::Result<()> {
    let mut written_mib = 0;
    loop {
        let db = nodes.nodes[nodes.primary()?].open()?;
        let batch_mib = BATCH_MIB.min(mib - written_mib);
        db.execute_batch(&format!(
            "PRAGMA journal_mode=wal; CREATE TABLE IF NOT EXISTS t(v);
             WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < {batch_mib})
             INSERT INTO t SELECT randomblob(1 << 20) FROM n WHERE i > 0"
        ))?;
        drop(db);
        nodes.wait_until_whole()?;
        written_mib += batch_mib;
        if written_mib == mib {
            return Ok(());
        }
    }
}

/// Starts a program that answers every request with `body`. Returns its port.
fn serve(body: &'static str) -> anyhow::Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("find a free port")?;
    let (port, len) = (listener.local_addr()?.port(), body.len());
    let response =
        format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {len}\r\n\r\n{body}");
    std::thread::spawn(move || {
        for mut tcp in listener.incoming().flatten() {
            // The client sees what went wrong.
            let _ = (tcp.read(&mut [0; 4096])).and_then(|_| tcp.write_all(response.as_bytes()));
        }
    });
    Ok(port)
}

/// Returns the body of the proxy's response; nothing if the proxy does not listen yet.
fn get(port: u16) -> anyhow::Result<Option<String>> {
    let Ok(mut tcp) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)) else {
        return Ok(None);
    };
    tcp.set_read_timeout(Some(PATIENCE))?;
    tcp.write_all(b"GET / HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    tcp.read_to_string(&mut response).context("ask the proxy")?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") => Ok(Some(body.to_owned())),
        _ => bail!("the new node's proxy answered: {response}"),
    }
}
