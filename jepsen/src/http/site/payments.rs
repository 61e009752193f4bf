//! The site's worker and its handler of orders take the next number by a commit, and then charge a
//! card at a server outside. `checker::payments` looks for a number that was charged twice.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use anyhow::{Context as _, Result};

use super::outside;
use super::tables::Table;
use crate::checker::{Payer, Payment};
use crate::history::now;

pub(super) const SCHEMA: &str = "CREATE TABLE payments(no INTEGER PRIMARY KEY)";
/// The site pays while `outside` has this file.
const OPEN: &str = "payments-are-open";
const SOCKET: &str = "bank";
const END: &str = "end";

/// Returns a path that fits a socket's address, however long that of the directory is.
fn socket_in(dir: &File) -> PathBuf {
    format!("/proc/thread-self/fd/{}/{SOCKET}", dir.as_raw_fd()).into()
}

/// The server outside. It has a Unix socket, which no fault of the network cuts off.
pub(super) struct Bank {
    dir: PathBuf,
    thread: JoinHandle<Vec<Payment>>,
}

impl Bank {
    pub(super) fn open(dir: &Path) -> Result<Bank> {
        let listener = UnixListener::bind(socket_in(&File::open(dir)?))?;
        let thread = std::thread::spawn(move || {
            let clients = listener.incoming().flatten();
            let lines = clients.map(|client| BufReader::new(client).lines().next());
            let lines = lines.flatten().flatten().take_while(|line| line != END);
            let read = |line: String| serde_json::from_str(&line).ok();
            let payments = lines.filter_map(read);
            Vec::from_iter(payments.map(|(no, payer)| Payment {
                no,
                payer,
                at: now(),
            }))
        });
        outside::open(dir, OPEN)?;
        let dir = dir.to_owned();
        Ok(Bank { dir, thread })
    }

    /// Ends the payments, and returns them.
    pub(super) fn close(self) -> Result<Vec<Payment>> {
        outside::close(&self.dir, OPEN)?;
        send(&self.dir, END)?;
        self.thread.join().ok().context("the bank panicked")
    }
}

/// Returns once the bank has read the line.
fn send(dir: &Path, line: &str) -> Result<()> {
    let mut bank = UnixStream::connect(socket_in(&File::open(dir)?))?;
    bank.write_all(format!("{line}\n").as_bytes())?;
    Ok(bank.read_to_end(&mut Vec::new()).map(drop)?)
}

/// Makes one payment, unless they have ended.
pub(super) fn pay(table: &Table, payer: Payer) -> Result<()> {
    let Some(_open) = outside::enter(OPEN)? else {
        return Ok(());
    };
    let no = table.with(|db| {
        db.execute("INSERT INTO payments DEFAULT VALUES", [])?;
        Ok(db.last_insert_rowid())
    })?;
    send(&outside::path("")?, &serde_json::to_string(&(no, payer))?)
}
