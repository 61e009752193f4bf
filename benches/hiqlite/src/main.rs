//! A node of hiqlite that commits on request. hiqlite is a library, so the load runs in the node.
//!
//! usage: hiqlite-node ID DIR immediate|interval RAFT_ADDR,API_ADDR...
//!
//! Node 1 begins the cluster and leads it. It prints `ready` once all nodes vote. Each line of its
//! input is then a run, `ROWS CONNECTIONS SECONDS`. The answer has the form of sqlbench's, and the
//! table and its rows are those of sqlbench too. A node ends with its input.

use std::time::{Duration, Instant};

use hiqlite::{Client, LogSync, Node, NodeConfig, Param};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "usage: hiqlite-node ID DIR immediate|interval RAFT_ADDR,API_ADDR...";
const SCHEMA: &str = "drop table if exists t; \
    create table t(id integer primary key, k int, v blob); create index tk on t(k)";
const INSERT: &str = "insert into t(k,v) values($1,$2)";

fn main() -> Result<()> {
    let config = config(&std::env::args().skip(1).collect::<Vec<_>>())?;
    let (is_first, node_count) = (config.node_id == 1, config.nodes.len());
    let runtime = tokio::runtime::Runtime::new()?;
    let client = runtime.block_on(hiqlite::start_node(config))?;
    if is_first {
        runtime.block_on(wait_for_voters(&client, node_count))?;
        println!("ready");
    }
    for line in std::io::stdin().lines() {
        let line = line?;
        let [rows, connections, seconds] = line.split(' ').collect::<Vec<_>>()[..] else {
            return Err("expected ROWS CONNECTIONS SECONDS".into());
        };
        let duration = Duration::from_secs_f64(seconds.parse()?);
        runtime.block_on(run(&client, rows.parse()?, connections.parse()?, duration))?;
    }
    std::process::exit(0)
}

/// Returns hiqlite's defaults, except for the place of the node and the sync mode.
fn config(args: &[String]) -> Result<NodeConfig> {
    let [id, dir, sync, addresses @ ..] = args else {
        return Err(USAGE.into());
    };
    let node = |(id, pair): (u64, &String)| {
        let (raft, api) = pair.split_once(',')?;
        Some(Node {
            id,
            addr_raft: raft.to_owned(),
            addr_api: api.to_owned(),
        })
    };
    let nodes: Option<Vec<Node>> = (1..).zip(addresses).map(node).collect();
    Ok(NodeConfig {
        node_id: id.parse()?,
        nodes: nodes.ok_or(USAGE)?,
        listen_addr_api: "127.0.0.1".into(),
        listen_addr_raft: "127.0.0.1".into(),
        data_dir: dir.clone().into(),
        wal_sync: match sync.as_str() {
            "immediate" => LogSync::Immediate,
            "interval" => LogSync::IntervalMillis(200),
            _ => return Err(USAGE.into()),
        },
        secret_raft: "only for a benchmark".to_owned(),
        secret_api: "only for a benchmark".to_owned(),
        ..NodeConfig::default()
    })
}

async fn wait_for_voters(client: &Client, count: usize) -> Result<()> {
    loop {
        let metrics = client.metrics_db().await?;
        let configs = metrics.membership_config.membership().get_joint_config();
        if matches!(&configs[..], [voters] if voters.len() == count) {
            return Ok(());
        }
        #[expect(clippy::disallowed_methods, reason = "polls a node")]
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Commits into a new table for `duration`, and prints the rate and the latencies.
async fn run(client: &Client, rows: usize, connections: u64, duration: Duration) -> Result<()> {
    if !client.is_leader_db().await {
        return Err("this node is not the leader".into());
    }
    for result in client.batch(SCHEMA).await? {
        result?;
    }
    let start = Instant::now();
    let tasks: Vec<_> = (1..=connections)
        .map(|seed| tokio::spawn(commit(client.clone(), rows, seed, start + duration)))
        .collect();
    let mut latencies = Vec::new();
    for task in tasks {
        latencies.extend(task.await??);
    }
    let rate = latencies.len() as f64 / start.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let last = latencies.len().checked_sub(1).ok_or("no commit")?;
    let at = |per_mille: usize| latencies[last * per_mille / 1000].as_secs_f64() * 1e6;
    println!("hiqlite {rate:.1} {:.1} {:.1}", at(500), at(990));
    Ok(())
}

/// Commits one transaction after the other until `end`. Returns how long each took.
async fn commit(client: Client, rows: usize, seed: u64, end: Instant) -> Result<Vec<Duration>> {
    let mut random = Random(seed);
    let mut latencies = Vec::new();
    while Instant::now() < end {
        let start = Instant::now();
        if rows == 1 {
            client.execute(INSERT, random.row()).await?;
        } else {
            let inserts: Vec<_> = (0..rows).map(|_| (INSERT, random.row())).collect();
            for result in client.txn(inserts).await? {
                result?;
            }
        }
        latencies.push(start.elapsed());
    }
    Ok(latencies)
}

/// SplitMix64. Each node runs the statement itself, so random values must be parameters.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let x = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    fn row(&mut self) -> Vec<Param> {
        let key = (self.next() % 100_000).cast_signed();
        let bytes = std::iter::repeat_with(|| self.next().to_le_bytes()).flatten();
        vec![key.into(), bytes.take(100).collect::<Vec<u8>>().into()]
    }
}
