//! A drill for loans. Random faults seldom leave a primary in place for as long as a loan lasts.

use super::Chaos;
use crate::sim::world::{MACHINE, MS};

impl Chaos {
    /// Lets loans follow each other beside late copies of their messages. Then a borrower gets slow
    /// responses in a long transaction, and is cut off. A handoff ends the drill.
    pub(super) fn loan_drill(&mut self) -> Option<()> {
        let primary = self.find_primary()?;
        self.world.net.double_percent = 50;
        self.pass(2_000 * MS);
        self.world.net.delay = 350 * MS..450 * MS;
        self.pass(1_000 * MS);
        let (link, _) = self.world.loans(primary).lender.locked.values().next()?;
        let (borrower, db) = (link.peer, link.db.clone());
        for _ in 0..200 {
            self.world.write_on_replica(borrower, &db, 6_000 * MS);
            self.world.run_until(self.world.now + 10 * MS);
        }
        (self.world.net.cut).insert((borrower % MACHINE, primary % MACHINE));
        self.pass(4_000 * MS);
        self.world.net.cut.clear();
        self.world.net.delay = 100..MS;
        self.world.long_writes_until = self.world.now + 1_000 * MS;
        self.pass(500 * MS);
        self.world.hand_over(primary, borrower);
        self.pass(1_500 * MS);
        Some(())
    }
}
