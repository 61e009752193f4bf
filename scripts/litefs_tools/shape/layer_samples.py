"""Small workspaces on which each run tests the rules of `layers`."""

import re
import sys
from pathlib import Path
from typing import Any

from . import layers

IN_LAYERS = "formats/ltx storage/db storage/store replication/proxy platform/cost testing/wan app/node testing/testkit testing/mutation"
FOLDERS = [*layers.TOP_LEVEL, *(f"litefs/{folder}" for folder in IN_LAYERS.split())]
# Dependencies as "FROM KIND TO", and a part of the one fault that they have.
GRAPHS = [
    ("store normal db, db normal fuse, db build ltx, node normal cost, litefs normal node", None),
    ("db normal cost", "litefs-db (storage) -> litefs-cost (platform): crosses the wall"),
    ("proxy build node", "crosses the wall"),
    ("consensus normal cost", "crosses the wall"),
    ("fuse dev litefs", "a test crosses the wall"),
    ("db normal consensus", "depends on a higher layer"),
    ("cost build node", "depends on a higher layer"),
    ("ltx dev proxy, cost dev node, db dev wan, db dev testkit, ltx normal mutation", None),
    ("node normal testkit", "only tests may use it"),
    ("cost normal wan", "only tests may use it"),
    ("jepsen normal litefs, jepsen normal testkit, node dev jepsen", None),
    ("db dev testkit, testkit normal wan, testkit dev cost", None),
    ("db dev testkit, testkit normal jepsen, jepsen build cost", "(testing) -> litefs-cost"),
    ("db normal mutation, mutation normal cost", "(testing) -> litefs-cost"),
    ("db dev wan, wan normal cost", "(testing) -> litefs-cost"),
    ("store normal db, db normal cost", "litefs-db (storage) -> litefs-cost"),
    ("db normal outside", "is in no layer"),
]
# The text of a file in storage/db/src, and whether it crosses the wall.
FILES = [
    ('#[path = "../../../platform/cost/src/a.rs"]\nmod a;', True),
    ('#[cfg_attr(test, path = "../../../src/lib.rs")]\nmod a;', True),
    ('include!("../../../app/node/src/a.rs");', True),
    ('include!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../app/node/src/a.rs"));', True),
    ('// include!("../../../app/node/src/a.rs");\n#[path = "tests.rs"]\nmod tests;', False),
]


def package(folder: str, name: str = "") -> dict[str, Any]:
    usual = "litefs" if folder == "litefs" else f"litefs-{Path(folder).name}"
    return {"name": name or usual, "manifest_path": f"/top/{folder}/Cargo.toml", "dependencies": []}


def workspace(edges: str = "") -> list[dict[str, Any]]:
    folders = {Path(folder).name: folder for folder in FOLDERS}
    packages = {name: package(folder) for name, folder in folders.items()}
    for user, kind, used in re.findall(r"(\w+) (\w+) (\w+)", edges):
        path = f"/top/{folders.get(used, used)}"
        dependency = {"name": used, "kind": None if kind == "normal" else kind, "path": path}
        packages[user]["dependencies"].append(dependency)
    return list(packages.values())


def expect_fault(expected: str | None, packages: list[dict[str, Any]], text: str = "") -> None:
    metadata = {"workspace_root": "/top", "packages": packages}
    faults = list(layers.faults(metadata, {Path("litefs/storage/db/src/lib.rs"): text}))
    is_right = len(faults) == 1 and expected in faults[0] if expected else not faults
    if not is_right:
        sys.exit(f"shape: this script is wrong: expected {expected}, got {faults}")


def check_samples() -> None:
    for edges, expected in GRAPHS:
        expect_fault(expected, workspace(edges))
    for text, crosses in FILES:
        expect_fault("crosses the wall" if crosses else None, workspace(), text)
    expect_fault("is in no layer", [package("litefs/crates/db")])
    expect_fault("name it litefs-db", [package("litefs/storage/db", "db")])
