//! Requests that a node's proxy answers through the gate. The steps follow `proxy::hold`.

use litefs_ltx::Txid;

use super::mutants::{Mutant, is_on};
use super::world::{Id, MS, Us, What, World};
use litefs_base::DbName;

/// How long the proxy holds a response.
const PATIENCE: Us = 5_000 * MS;

/// A request whose program reads the newest transaction of a database.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    db: DbName,
    /// The history number from before the program got the request.
    history: u64,
    stage: Stage,
    until: Us,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    Noted,
    /// The program has read this transaction.
    Read(u64),
    Marked(u64, Txid),
    Confirmed(u64),
    /// The response of the primary of an epoch waits on another node.
    Early {
        tx: u64,
        epoch: u64,
        mark: Txid,
    },
}

impl World {
    /// A client sends a request to a node.
    pub(crate) fn request(&mut self, id: Id, db: &DbName) {
        let node = &self.nodes[&id];
        if node.is_up && !node.is_paused {
            let request = Request {
                db: db.clone(),
                history: node.process.commits.gates.history,
                stage: Stage::Noted,
                until: self.now + PATIENCE,
            };
            self.after(id, 0..5 * MS, What::Serve(request));
        }
    }

    /// Does the next step of a request. Returns `None` once the request has ended.
    pub(crate) fn serve(&mut self, id: Id, request: Request) -> Option<()> {
        let db = &request.db;
        if matches!(request.stage, Stage::Read(_)) && !is_on(Mutant::MarkWithoutCapture) {
            self.capture(id, db);
            self.tend_gate(id, db);
        }
        let is_same = self.nodes[&id].process.commits.gates.history == request.history;
        let (gate, copy) = self.gate(id, db)?;
        let stage = match request.stage {
            Stage::Early { tx, epoch, mark } => match self.verdict(id, db, epoch, mark) {
                Some(is_kept) => {
                    is_kept.then(|| self.client.released(id, db, tx));
                    return None;
                }
                None => request.stage,
            },
            Stage::Noted => Stage::Read(gate.newest_visible(copy)?),
            Stage::Read(tx) => match gate.known.mark() {
                None => Stage::Confirmed(tx),
                // A mark from the time of a replacement waits for its result.
                Some(Txid(u64::MAX)) => Stage::Read(tx),
                Some(mark) => Stage::Marked(tx, mark),
            },
            Stage::Marked(tx, mark) if gate.known.confirmed() >= mark => Stage::Confirmed(tx),
            _ if !is_same => {
                self.count("responses refused for their history number");
                return None;
            }
            waiting @ Stage::Marked(..) => waiting,
            Stage::Confirmed(tx) => {
                self.release(id, db, tx);
                return None;
            }
        };
        if let (Stage::Read(_), Stage::Marked(tx, mark)) = (request.stage, stage)
            && let Some(epoch) = self.primary_epoch(id).filter(|_| is_same)
        {
            for holder in self.holders_for(id) {
                let stage = Stage::Early { tx, epoch, mark };
                self.after(
                    holder,
                    0..3 * MS,
                    What::Serve(Request {
                        stage,
                        ..request.clone()
                    }),
                );
            }
        }
        // Some programs are slow, and a stream sends long after its request.
        let time = match stage {
            Stage::Read(_) if self.one_in(4) => 0..2_000 * MS,
            Stage::Marked(..) | Stage::Early { .. } => 5 * MS..60 * MS,
            _ => 0..3 * MS,
        };
        let request = Request { stage, ..request };
        (self.now < request.until).then(|| self.after(id, time, What::Serve(request)))
    }

    fn release(&mut self, id: Id, db: &DbName, tx: u64) {
        self.count(match self.nodes[&id].process.is_primary() {
            true => "responses released on a primary",
            false => "responses released on a replica",
        });
        self.client.released(id, db, tx);
    }
}
