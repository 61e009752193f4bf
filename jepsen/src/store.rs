//! A real S3 server for one run: SeaweedFS, on the host of the users.
//!
//! That host is in the run's own network, so only the run's nodes and commands reach the server.
//! Partitions between nodes do not cut it off, so a former primary can still try to upload.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use litefs_wan::Namespace;

use crate::dice::Dice;
use crate::history::now;
use crate::os;

const BUCKET: &str = "backups";
const KEY: &str = "chaos-suite";
const SECRET: &str = "chaos-suite-secret";
const PATIENCE: Duration = Duration::from_secs(60);
/// The servers inside SeaweedFS. Each takes two ports in this order, the second for gRPC.
const PARTS: [&str; 4] = ["s3", "master", "volume", "filer"];

/// A bad time of the store.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Outage {
    /// Its packets are lost.
    Unreachable,
    /// Its connections are reset.
    Refusing,
    /// It stands still, and later serves the requests that have arrived.
    Paused,
}

/// The server. It ends when this is dropped.
pub(crate) struct Store {
    net: Namespace,
    address: SocketAddr,
    server: Child,
}

/// Finds SeaweedFS.
pub(crate) fn program() -> Result<PathBuf> {
    os::find_tool("weed", "stores/bin").context(
        "--backup s3 needs SeaweedFS, and `weed` is not in $WEED, on the PATH or in \
         target/tools/stores/bin: run `make target/tools/stores/bin/weed`",
    )
}

/// Returns the URL of a folder in the bucket of the store at `address`.
pub(crate) fn url(address: SocketAddr, folder: &str) -> String {
    format!("s3://{BUCKET}/{folder}?endpoint=http://{address}")
}

/// Gives a program the store's keys, in place of the user's settings for clouds and proxies.
pub(crate) fn give_keys(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy().to_uppercase();
        if text.starts_with("AWS_") || text.starts_with("LITESTREAM_") || text.ends_with("_PROXY") {
            command.env_remove(name);
        }
    }
    command.envs([
        ("AWS_ACCESS_KEY_ID", KEY),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
        ("AWS_REGION", "us-east-1"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AWS_CONFIG_FILE", "/dev/null"),
        ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null"),
    ]);
}

impl Store {
    /// Starts the server in `net`, where it has the address `ip`. Returns once it takes objects.
    pub(crate) fn start(net: &Namespace, ip: Ipv4Addr, dir: &Path) -> Result<Store> {
        fs::create_dir_all(dir)?;
        // The suite's own requests are anonymous, so they need no signature.
        let actions = ["Admin", "Read", "Write", "List"];
        let keys = serde_json::json!([{"accessKey": KEY, "secretKey": SECRET}]);
        let users = serde_json::json!({"identities": [
            {"name": "litefs", "credentials": keys, "actions": actions},
            {"name": "anonymous", "actions": actions},
        ]});
        fs::write(dir.join("users.json"), users.to_string())?;
        // All ports of this network are free. But SeaweedFS names sockets in /tmp after them.
        let first_port = u16::try_from(10_000 + 8 * Dice::new(now()).below(2500))?;
        let mut command = net.command(program()?);
        command.env_clear().current_dir(dir).arg("server");
        command.args(
            "-dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
             -master.volumeSizeLimitMB=1024 -master.raftHashicorp -master.electionTimeout=1s \
             -volume.max=100 -volume.minFreeSpace=0 -filer.localSocket=filer.sock \
             -s3 -s3.config=users.json -s3.port.iceberg=0 -s3.localSocket=s3.sock"
                .split(' '),
        );
        command.arg(format!("-s3.ip.bind={ip}"));
        for (part, port) in PARTS.iter().zip((first_port..).step_by(2)) {
            command.arg(format!("-{part}.port={port}"));
            command.arg(format!("-{part}.port.grpc={}", port + 1));
        }
        let log = File::create(dir.join("log"))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?);
        os::die_with_us(command.stderr(log));
        let mut store = Store {
            net: net.clone(),
            address: (ip, first_port).into(),
            server: command.spawn().context("start SeaweedFS")?,
        };
        store.make_bucket()?;
        Ok(store)
    }

    fn make_bucket(&mut self) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let _ = self.request("PUT", "", "");
            // A new SeaweedFS takes one object, and then stalls for 15 s while it makes volumes.
            let put = || self.request("PUT", "/ready", &" ".repeat(4096));
            let Err(error) = put().and_then(|_| put()) else {
                return Ok(());
            };
            crate::interrupt::check()?;
            let is_starting = self.server.try_wait()?.is_none() && Instant::now() < deadline;
            ensure!(is_starting, "SeaweedFS does not start: {error:#}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Begins an outage, or ends it.
    pub(crate) fn set_outage(&self, outage: Option<Outage>) -> Result<()> {
        let (signal, verdict) = match outage {
            None => (libc::SIGCONT, None),
            Some(Outage::Paused) => (libc::SIGSTOP, None),
            Some(Outage::Unreachable) => (libc::SIGCONT, Some("drop")),
            Some(Outage::Refusing) => (libc::SIGCONT, Some("reject with tcp reset")),
        };
        os::signal(&self.server, signal);
        let rule = verdict.map(|it| format!("tcp dport {} {it};", self.address.port()));
        os::filter(&self.net, "store", rule)
    }

    /// Deletes all objects of the bucket. Returns their number.
    pub(crate) fn empty(&self) -> Result<usize> {
        let mut keys = Vec::<String>::new();
        loop {
            let after = keys.last().map_or("", String::as_str);
            let page = self.request("GET", &format!("?list-type=2&start-after={after}"), "")?;
            let found = page.split("<Key>").skip(1);
            keys.extend(found.filter_map(|rest| Some(rest.split_once("</Key>")?.0.to_owned())));
            if !page.contains("<IsTruncated>true") {
                break;
            }
        }
        for key in &keys {
            // SeaweedFS has left one of these requests without a response.
            let delete = || self.request("DELETE", &format!("/{key}"), "");
            delete().or_else(|_| delete())?;
        }
        Ok(keys.len())
    }

    /// Sends a request for a path in the bucket. HTTP/1.0 keeps chunks out of the response.
    fn request(&self, method: &str, path: &str, body: &str) -> Result<String> {
        let (address, len) = (self.address, body.len());
        let mut server = (self.net).inside(|| TcpStream::connect_timeout(&address, PATIENCE))?;
        server.set_read_timeout(Some(PATIENCE / 3))?;
        let head = format!("{method} /{BUCKET}{path} HTTP/1.0\r\nHost: {address}");
        server.write_all(format!("{head}\r\nContent-Length: {len}\r\n\r\n{body}").as_bytes())?;
        let mut response = String::new();
        (server.read_to_string(&mut response)).with_context(|| {
            format!("SeaweedFS does not respond to the suite's {method} {path}")
        })?;
        let status = response.split(' ').nth(1).unwrap_or_default();
        ensure!(status.starts_with('2'), "{method} {path}: status {status}");
        Ok(response)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        os::signal(&self.server, libc::SIGKILL);
        os::wait_end(&mut self.server, PATIENCE);
        for (part, port) in PARTS.iter().zip((self.address.port() + 1..).step_by(2)) {
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{part}-grpc-{port}.sock"));
        }
    }
}
