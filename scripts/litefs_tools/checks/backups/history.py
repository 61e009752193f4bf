"""The states that a cluster had, and the restores that are compared with them."""

import json
import math
import re
from collections import Counter, defaultdict

from litefs_tools.harness.commands import Done, output
from litefs_tools.harness.databases import State, file_digest, timestamp
from litefs_tools.harness.errors import expect

from .fixture import BackupFixture

NEAREST = re.compile(r"Choose TXID (\w{16}) or (\w{16})")
OTHER_REFUSALS = ("begins later, with TXID", "history that the cluster has left")
# Litestream cannot restore the removal of a database.
REMOVED = "post-apply checksum must be empty for zero-length database"
HOLE = "lacks the commits between"
# The soak's nodes log a transaction of up to this size: a quarter of their memory budget.
LOGGED_LEN = 8 << 20


class History:
    def __init__(self, fixture: BackupFixture) -> None:
        self.fixture = fixture
        # By database: all states, and those that no failover has lost.
        self.seen: dict[str, dict[str, State]] = defaultdict(dict)
        self.kept: dict[str, list[State]] = defaultdict(list)
        # The backup can only estimate the times of commits from this moment on.
        self.first_clock_jump = math.inf
        # When the primary changed or lacked room, and so may lack the backup's next record.
        self.upsets: list[float] = []
        self.counts: Counter[str] = Counter()

    def record(self, db: str, state: State) -> None:
        first = self.seen[db].setdefault(state.pos, state)
        expect(first.digest == state.digest, f"{db} had other pages at {state.pos} before")
        self.kept[db] = [*(kept for kept in self.kept[db] if kept.txid < state.txid), first]

    def restored(self, db: str, done: Done) -> State:
        """Returns the recorded state that litefs has restored."""
        pos, command = json.loads(output(done))["pos"], " ".join(done.args)
        expect(pos in self.seen[db], f"`{command}` gives {pos}, which the cluster never had")
        state = self.seen[db][pos]
        expect(file_digest(self.fixture.file) == state.digest, f"`{command}` gives other pages")
        return state

    def check_newest(self, db: str) -> None:
        """The backup may be behind, and even lack the database."""
        done = self.fixture.try_restore(db=db)
        if not re.search("removed|has no database|no backup", done.stderr):
            self.restored(db, done)
            self.counts["restores of the newest"] += 1

    def check_state(self, db: str, state: State) -> None:
        """Restores by TXID and by time. The backup must have caught up."""
        by_txid = self.fixture.try_restore("--txid", state.txid, db=db)
        self.counts["by TXID"] += 1
        if is_kept := by_txid.returncode == 0:
            found = self.restored(db, by_txid)
            expect(found == state, f"--txid {state.txid} of {db} gives {found}, not {state}")
        else:
            self.check_refusal(db, by_txid)
        by_time = self.fixture.try_restore("--timestamp", timestamp(state.time), db=db)
        is_exact = state.time < self.first_clock_jump
        if not (is_kept and is_exact) and re.search("removed|begins later", by_time.stderr):
            return
        if HOLE in by_time.stderr:
            # Only the primary that made a large transaction knows until when the state before held.
            is_named = f"Choose TXID {state.txid} " in by_time.stderr
            expect(is_named or not (is_kept and is_exact), f"{state} of {db}: {by_time.stderr}")
            self.counts["times in a hole"] += 1
            return
        found = self.restored(db, by_time)
        is_right = found == state if is_kept else found.time <= state.time
        expect(is_right or not is_exact, f"the time of {state} of {db} gives {found}")
        self.counts["by time"] += 1

    def check_refusal(self, db: str, done: Done) -> None:
        self.counts["refused"] += 1
        if nearest := NEAREST.search(done.stderr):
            expect(self.has_cause(db, *nearest.groups()), f"a hole without a cause: {done.stderr}")
            for txid in nearest.groups():
                named = self.fixture.try_restore("--txid", txid, db=db)
                if "removed" not in named.stderr:
                    expect(self.restored(db, named).txid == txid, f"{db} lacks the named {txid}")
        elif not any(words in done.stderr for words in OTHER_REFUSALS):
            output(done)

    def has_cause(self, db: str, before: str, after: str) -> bool:
        """Returns whether the backup may lack the states between two TXIDs.

        A large transaction or a new page size needs a snapshot, and the backup skips the commits
        until it has uploaded one. So a hole must begin with such a transaction, or span an upset.
        The soak's only large transactions are insertions, so they show in the database's size.
        """
        kept = self.kept[db]
        last = [state for state in kept if state.txid <= before][-1]
        first = next(state for state in kept if state.txid > before)
        needs_snapshot = first.page_size != last.page_size or first.len - last.len > LOGGED_LEN
        end = next((state.time for state in kept if state.txid > after), math.inf)
        return needs_snapshot or any(last.time <= time <= end for time in self.upsets)

    def check_litestream(self, db: str, count: int) -> None:
        """Restores some of Litestream's own TXIDs, and some times."""
        listing = output(self.fixture.litestream("ltx", "-level", "all", db=db))
        txids = sorted({line.split()[2] for line in listing.splitlines()[1:]})
        for txid in self.fixture.random.sample(txids, min(count, len(txids))):
            self.restored_by_litestream(db, "-txid", txid)
        for state in self.fixture.random.choices(self.kept[db], k=count):
            found = self.restored_by_litestream(db, "-timestamp", timestamp(state.time))
            if found and state.time < self.first_clock_jump:
                expect(
                    found.time <= state.time, f"Litestream gives {found} for the earlier {state}"
                )

    def restored_by_litestream(self, db: str, option: str, value: str) -> State | None:
        done = self.fixture.litestream("restore", option, value, db=db)
        # It refuses a time before the first upload, and after the last one.
        is_outside = re.search("timestamp does not exist|no matching backup files", done.stderr)
        if REMOVED in done.stderr or (is_outside and option == "-timestamp"):
            self.counts["refused by Litestream"] += 1
            return None
        output(done)
        digest = file_digest(self.fixture.file)
        found = [state for state in self.seen[db].values() if state.digest == digest]
        expect(found, f"`{' '.join(done.args)}` gives a state that the cluster never had")
        self.counts["by Litestream"] += 1
        return found[0]

    def summary(self) -> str:
        counts = self.counts
        text = f"{sum(map(len, self.seen.values()))} states; " + ", ".join(
            f"{count} {name}" for name, count in counts.items()
        )
        expect(counts["by TXID"] - counts["refused"] >= 10, f"few states were compared: {text}")
        expect(counts["by Litestream"] > counts["refused by Litestream"], f"few restores: {text}")
        return text
