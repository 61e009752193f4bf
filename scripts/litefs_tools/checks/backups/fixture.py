"""What each check gets: a directory, a path in the bucket, a relay, and commands that read them."""

import contextlib
import json
import random
from collections import defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from litefs_tools.harness import stores
from litefs_tools.harness.backup_clusters import cluster_of
from litefs_tools.harness.commands import Done, attempt, output, run
from litefs_tools.harness.databases import Database, file_digest
from litefs_tools.harness.errors import Skip, expect
from litefs_tools.harness.nodes import Cluster, Node
from litefs_tools.harness.paths import LITESTREAM
from litefs_tools.harness.relay import Relay

DB = "app.db"


class Options(NamedTuple):
    litefs: Path
    seed: int
    seconds: int


# A check may return figures, which are printed with its name.
Body = Callable[["BackupFixture"], str | None]


class Check(NamedTuple):
    body: Body
    is_quick: bool

    def full_name(self) -> str:
        module = self.body.__module__.removeprefix("litefs_tools.checks.")
        return f"{module}.{self.body.__name__}"


CHECKS: dict[str, list[Check]] = defaultdict(list)  # by module


def quick(body: Body) -> Body:
    CHECKS[body.__module__].append(Check(body, True))
    return body


def slow(body: Body) -> Body:
    CHECKS[body.__module__].append(Check(body, False))
    return body


def expect_refusal(done: Done, *words: str) -> None:
    """The command must have failed, and said all these words."""
    said = done.stdout + done.stderr
    is_refused = done.returncode > 0 and all(word in said for word in words)
    expect(is_refused, f"`{' '.join(done.args)}` ended with {done.returncode}, and said: {said}")


class BackupFixture(contextlib.ExitStack):
    """Nodes write to `url`, which leads through the relay. Restores read `direct_url`."""

    def __init__(self, options: Options, store: stores.S3, top: Path) -> None:
        super().__init__()
        self.litefs, self.seconds, self.store, self.top = (
            options.litefs,
            options.seconds,
            store,
            top,
        )
        self.random, self.path = random.Random(options.seed), f"check{top.name}"
        self.relay = self.enter_context(Relay(store.port))
        self.url = stores.url(self.relay.port, self.path)
        self.direct_url = stores.url(store.port, self.path)
        self.file, self.cluster_count = top / "restored.db", 0

    def use_directory(self) -> Path:
        self.url = self.direct_url = f"file://{self.top}/backup"
        return self.top / "backup"

    def cluster(
        self,
        voter_count: int = 0,
        backup: Mapping[str, Any] | None = None,
        env: Mapping[str, str] | None = None,
        **settings: Any,
    ) -> Cluster:
        """Returns new nodes that do not run yet."""
        usual = {"url": self.url, "interval": "200ms", "restore": "never"}
        settings["backup"] = {**usual, **(backup or {})}
        self.cluster_count += 1
        top = self.top / f"cluster{self.cluster_count}"
        return cluster_of(self.litefs, top, voter_count, settings, env=env)

    def start(self, cluster: Cluster) -> Cluster:
        """The end of the check kills the nodes, which is faster than to stop them."""
        self.callback(cluster.crash)
        return cluster.__enter__()

    def single(self, **settings: Any) -> tuple[Node, Database]:
        """Starts one node, and makes a database that the backup has."""
        node = self.start(self.cluster(**settings)).find_primary()
        db = Database(node, DB).create()
        node.cli("backup", "now")
        return node, db

    def try_restore(self, *options: object, db: str = DB, url: str | None = None) -> Done:
        source = ("--db", db, "--from", url or self.direct_url)
        target = ("-o", self.file, "--force", "--json")
        return attempt(self.litefs, "restore", *source, *target, *options)

    def restore(self, *options: object, db: str = DB, url: str | None = None) -> tuple[str, str]:
        """Returns the position that litefs names, and the digest of the restored file."""
        result = json.loads(output(self.try_restore(*options, db=db, url=url)))
        return result["pos"], file_digest(self.file)

    def litestream(self, command: str, *options: object, db: str = DB) -> Done:
        if not LITESTREAM.exists():
            raise Skip("litestream is not installed: run `make tools`")
        if command == "restore":
            run("rm", "-f", self.file, f"{self.file}.tmp")
            options = ("-o", self.file, *options)
        url = stores.litestream_url(self.direct_url, db)
        return attempt(LITESTREAM, command, *options, url)

    def expect_backed_up(self, db: Database) -> None:
        """After `backup now`, litefs and Litestream must restore the present state."""
        db.node.cli("backup", "now")
        state = db.state()
        found = self.restore(db=db.name)
        expect(found == state.key(), f"litefs restores {found} of {db.name}, not {state}")
        if LITESTREAM.exists():
            output(self.litestream("restore", db=db.name))
            expect(file_digest(self.file) == state.digest, f"Litestream does not restore {state}")
