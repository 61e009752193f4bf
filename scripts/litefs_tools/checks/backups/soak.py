"""Random transactions on three nodes under faults. Each restore must equal a recorded state.

One thread writes and injects the faults, so it sees every state. A fault lasts for one round of
transactions. The seed decides the transactions and the faults, but not their timing.
"""

import contextlib
import functools
import os
import random
import sqlite3
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from litefs_tools.harness.backup_clusters import FAKETIME, fake_clock, set_clock
from litefs_tools.harness.commands import attempt, run
from litefs_tools.harness.databases import Database, insertion
from litefs_tools.harness.errors import Failure, expect
from litefs_tools.harness.machines import mounted
from litefs_tools.harness.relay import Fault
from litefs_tools.harness.waiting import wait_for

from .fixture import DB, BackupFixture, quick, slow
from .history import History

NAMES = [DB, "tenants/b.db"]
MODES = ["wal", "delete", "truncate", "persist"]
PAGE_SIZES = [512, 1024, 4096, 8192, 65536]
ROUND_STEP_COUNT = 6
RELAY_FAULTS = [fault for fault in Fault if fault is not Fault.HELD]
TMPFS = ("-t", "tmpfs", "-o", "size=1g", "tmpfs")
Disturbance = Callable[[], contextlib.AbstractContextManager[None]]


@contextlib.contextmanager
def full(directory: Path) -> Iterator[None]:
    """Leaves a few pages of a tmpfs free."""

    def shrink() -> bool:
        """Fails if the files have grown meanwhile."""
        room = os.statvfs(directory)
        size = (room.f_blocks - room.f_bfree + 16) * room.f_frsize
        return attempt("mount", "-o", f"remount,size={size}", directory).returncode == 0

    wait_for(f"{directory} to shrink", shrink)
    try:
        yield
    finally:
        run("mount", "-o", "remount,size=1g", directory)


class Soak:
    def __init__(self, fixture: BackupFixture, durability: str, has_directory: bool) -> None:
        self.fixture, self.random, self.history = fixture, fixture.random, History(fixture)
        self.directory = fixture.use_directory() if has_directory else None
        if self.directory:
            fixture.enter_context(mounted(self.directory, *TMPFS))
        self.cluster = fixture.cluster(
            3, {"interval": "100ms"}, memory="32MiB", durability=durability
        )
        for node in self.cluster.nodes:
            fixture.enter_context(mounted(node.data, *TMPFS))
            if FAKETIME:
                fake_clock(node)
        self.primary = fixture.start(self.cluster).find_primary()
        self.modes = dict.fromkeys(NAMES, "wal")
        self.is_disk_full = False
        self.journal = fixture.enter_context((fixture.top / "soak.log").open("w", buffering=1))

    def note(self, text: str) -> None:
        print(time.strftime("%T", time.gmtime()), self.primary.name, text, file=self.journal)

    def run(self) -> str:
        for name in NAMES:
            self.create(name)
        self.primary.cli("backup", "now")
        end = time.monotonic() + self.fixture.seconds
        self.disturb(self.faults(), end - self.fixture.seconds / 4)
        if FAKETIME:
            self.disturb([self.clock_jump, self.handoff, self.clock_jump], end)
            if not self.directory:  # S3 refuses the signatures of a wrong clock
                for node in self.cluster.nodes:
                    set_clock(node, 0)
        for name in NAMES:
            self.create(name)
            self.commit(name, insertion(1, 100))
        wait_for(
            "the backup to catch up", lambda: not self.primary.attempt("backup", "now").returncode
        )
        for name in NAMES:
            self.fixture.expect_backed_up(Database(self.primary, name))
            kept = self.history.kept[name]
            for state in self.random.sample(kept, min(len(kept), 5 + self.fixture.seconds)):
                self.history.check_state(name, state)
            self.history.check_litestream(name, 3 + self.fixture.seconds // 5)
        self.primary.cli("backup", "verify")
        return self.history.summary()

    def faults(self) -> list[Disturbance]:
        faults: list[Disturbance] = [self.kill, self.handoff, self.pause, self.full_data_dir]
        faults.append(self.large_transaction)
        if self.directory:
            return [*faults, functools.partial(full, self.directory)]
        return faults + [functools.partial(self.bad_store, fault) for fault in RELAY_FAULTS]

    def disturb(self, faults: list[Disturbance], end: float) -> None:
        """Runs each fault once, and then random ones until the end."""
        waiting = self.random.sample(faults, len(faults))
        while waiting or time.monotonic() < end:
            self.round()
            fault = waiting.pop() if waiting else self.random.choice(faults)
            self.note(f"fault {getattr(fault, '__name__', None) or getattr(fault, 'args', '')}")
            with fault():
                self.round()
            self.recover()
            self.history.check_newest(self.random.choice(NAMES))

    def round(self) -> None:
        """A commit may fail under a fault. It may have taken effect nevertheless."""
        try:
            for _ in range(ROUND_STEP_COUNT):
                self.follow_handoff()
                self.step(self.random.choice(NAMES))
        except (sqlite3.OperationalError, OSError, Failure) as error:
            if isinstance(error, Failure) and self.primary.is_running():
                raise
            self.note(f"failed: {error}")
            self.history.counts["failed commits"] += 1
            with contextlib.suppress(sqlite3.OperationalError, OSError, Failure):
                self.follow_handoff()
                self.observe()

    def recover(self) -> None:
        """Restarts the nodes that have ended, and waits until all have the same states."""
        for node in self.cluster.nodes:
            if not node.is_running():
                node.stop()
                node.start()
        self.cluster.wait_until_ready()
        for name in NAMES:
            self.cluster.catch_up(name)
        self.follow_primary()

    def follow_primary(self) -> None:
        old, self.primary = self.primary, self.cluster.find_primary()
        if self.primary is not old:
            self.history.upsets.append(time.time())
        self.observe()

    def follow_handoff(self) -> None:
        """A primary whose disk was full gives its role away, perhaps only after the fault."""
        if self.primary.is_running() and not self.primary.is_primary():
            self.follow_primary()

    def observe(self) -> None:
        for name in filter(self.exists, NAMES):
            self.record(name)

    def exists(self, name: str) -> bool:
        path = self.primary.mount / name
        return path.exists() and path.stat().st_size > 0

    def record(self, name: str) -> None:
        state = Database(self.primary, name).state()
        self.note(f"{name} is at {state}")
        logged = self.history.seen[name].get(state.pos, state)
        if self.is_disk_full and logged.digest != state.digest:
            # With `async`, a commit to a WAL succeeds at once. It is logged when there is room.
            raise OSError(f"the last commit of {name} has no position yet")
        self.history.record(name, state)

    def commit(self, name: str, sql: str) -> None:
        """Only the mode `wal` is in the file. Each connection must choose the others."""
        db, mode = Database(self.primary, name), self.modes[name]
        self.note(f"{name} in {mode}: {sql}")
        with db.connect() as connection:
            if connection.execute("pragma journal_mode").fetchone()[0] != "wal" and mode != "wal":
                connection.execute(f"pragma journal_mode = {mode}")
            connection.executescript(sql)
            self.record(name)

    def create(self, name: str) -> None:
        (self.primary.mount / name).parent.mkdir(exist_ok=True)
        if not self.exists(name):
            size = f"pragma page_size = {self.random.choice(PAGE_SIZES)}"
            self.commit(name, f"{size}; create table t(id integer primary key, x)")
            self.change_mode(name, self.random.choice(MODES))

    def change_mode(self, name: str, mode: str) -> None:
        self.modes[name] = mode
        self.commit(name, f"pragma journal_mode = {mode}")

    def step(self, name: str) -> None:
        self.create(name)
        dice, some = self.random, f"where id % 5 = {self.random.randrange(5)}"
        match dice.choices(range(8), [30, 15, 12, 5, 6, 4, 3, 2])[0]:
            case 0:
                self.commit(name, insertion(dice.randint(1, 20), dice.choice([10, 500, 9000])))
            case 1:
                self.commit(name, f"update t set x = randomblob({dice.randint(1, 3000)}) {some}")
            case 2:
                self.commit(name, f"delete from t {some}")
            case 3:
                self.commit(name, f"begin; {insertion(1, 10)}; commit; pragma wal_checkpoint(full)")
            case 4:
                self.change_mode(name, dice.choice(MODES))
            case 5:
                self.commit(name, "vacuum")
            case 6:
                self.change_mode(name, dice.choice(MODES[1:]))
                self.commit(name, f"pragma page_size = {dice.choice(PAGE_SIZES)}; vacuum")
            case 7:
                self.note(f"{name} is removed")
                for suffix in ["", "-wal", "-shm", "-journal"]:
                    (self.primary.mount / f"{name}{suffix}").unlink(missing_ok=True)

    @contextlib.contextmanager
    def kill(self) -> Iterator[None]:
        self.primary.crash()
        self.follow_primary()
        yield

    @contextlib.contextmanager
    def handoff(self) -> Iterator[None]:
        successor = self.random.choice(self.cluster.replicas())

        def is_accepted() -> bool:
            """A node stays ill until it looks at its disk again."""
            done = self.primary.attempt("handoff", "--to", successor.name)
            expect(not done.returncode or "is full (no space left)" in done.stderr, done.stderr)
            return not done.returncode

        wait_for("the successor to see its free room", is_accepted)
        wait_for("the handoff", successor.is_primary)
        self.follow_primary()
        yield

    @contextlib.contextmanager
    def pause(self) -> Iterator[None]:
        (old := self.primary).pause()
        self.follow_primary()
        yield
        old.resume()
        wait_for("the old primary to step down", lambda: not old.is_primary())

    @contextlib.contextmanager
    def full_data_dir(self) -> Iterator[None]:
        self.history.upsets.append(time.time())
        self.is_disk_full = True
        with full(self.primary.data):
            yield
        self.is_disk_full = False
        self.history.upsets.append(time.time())

    @contextlib.contextmanager
    def large_transaction(self) -> Iterator[None]:
        """The log takes no transaction of this size, so the backup needs a snapshot."""
        self.create(name := self.random.choice(NAMES))
        self.commit(name, insertion(1, 17_000_000))
        self.commit(name, insertion(1, 10))
        self.commit(name, "pragma secure_delete = off; delete from t where length(x) > 1e6")
        self.commit(name, "vacuum")
        yield

    @contextlib.contextmanager
    def bad_store(self, fault: Fault) -> Iterator[None]:
        relay, dice = self.fixture.relay, random.Random(self.random.random())
        relay.faults.clear()
        relay.rule = lambda _: fault if fault is Fault.OUTAGE or dice.random() < 0.6 else None
        yield

        def commit_until_faults() -> bool:
            self.create(DB)
            self.commit(DB, insertion(1, 100))
            return relay.faults[fault] >= (1 if fault is Fault.SILENT_DOWNLOAD else 3)

        wait_for(f"requests that meet {fault}", commit_until_faults)
        self.history.counts["bad requests"] += relay.faults[fault]
        relay.heal()
        relay.release()

    @contextlib.contextmanager
    def clock_jump(self) -> Iterator[None]:
        self.history.first_clock_jump = min(self.history.first_clock_jump, time.time())
        set_clock(self.primary, self.random.choice([-400 * 86400, -3600, 3600, 400 * 86400]))
        yield
        if self.random.random() < 0.5:
            set_clock(self.primary, 0)


@quick
def a_soak_on_s3_restores_recorded_states(fixture: BackupFixture) -> str:
    return Soak(fixture, "async", has_directory=False).run()


@quick
def a_soak_on_a_directory_with_quorum_restores_recorded_states(fixture: BackupFixture) -> str:
    return Soak(fixture, "quorum", has_directory=True).run()


@slow
def a_soak_on_s3_with_quorum_restores_recorded_states(fixture: BackupFixture) -> str:
    return Soak(fixture, "quorum", has_directory=False).run()


@slow
def a_soak_on_a_directory_restores_recorded_states(fixture: BackupFixture) -> str:
    return Soak(fixture, "async", has_directory=True).run()


@slow
def a_database_is_exact_below_at_and_above_the_lock_page(fixture: BackupFixture) -> None:
    """The lock page is number 16385, and SQLite never ends a file with it."""
    node = fixture.start(fixture.cluster()).find_primary()
    db, states = Database(node, DB).create(65536, "delete"), []
    db.execute("insert into t(x) values (zeroblob(535000000)), (zeroblob(535000000))")
    while (page_count := db.query("pragma page_count")) < 16386:
        if page_count >= 16383:
            fixture.expect_backed_up(db)
            states.append(db.state())
        db.execute(f"create table t{page_count}(x)")
    fixture.expect_backed_up(db)
    expect(len(states) == 2, "the database has not had 16383 and 16384 pages")
    expect(fixture.restore("--txid", states[1].txid) == states[1].key(), "a past state differs")
    db.execute("update t set x = zeroblob(535000001) where id = 2")  # a snapshot with the lock page
    fixture.expect_backed_up(db)
