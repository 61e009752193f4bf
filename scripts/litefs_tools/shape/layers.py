"""Checks the layers of the crates, and the wall between storage and the platform.

A crate's layer is its folder in litefs/. The rules hold for each kind of dependency in Cargo's
graph: normal, build, optional, renamed and target-specific.

- A crate depends only on its own layer and on lower ones.
- No crate below the wall reaches one above it: not through a testing crate, and not by `#[path]`
  or `include!`.
- Tests may also use testing crates, and each crate on their side of the wall.
- Only tests use testing crates, except for `FOR_ALL`.
"""

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from litefs_tools.harness.commands import run

from .source import NOT_CODE, Sources, blank, place

BELOW_WALL = ("formats", "common", "storage", "replication")
ABOVE_WALL = ("platform", "app")
LAYERS = (*BELOW_WALL, *ABOVE_WALL, "testing")
TOP_LEVEL = {"fuse": "storage", "consensus": "replication", "litefs": "app", "jepsen": "testing"}
FOR_ALL = {"litefs-mutation"}
# Dependencies on a higher layer that are older than the rule. Add none.
OLD_UPWARD = {("litefs-base", "litefs-fuse")}

INCLUSION = re.compile(
    r"""(?: \#\[(?:cfg_attr\([^\]]*,\s*)?path\s*=
          | \binclude!\s*[(\[{]\s*(?:concat!\(\s*(?P<from_crate>env!\("CARGO_MANIFEST_DIR"\),)?)?
        )\s*(?:r\#*)?"(?P<file>[^"]+)""",
    re.VERBOSE,
)


class Dependency(NamedTuple):
    folder: Path
    is_for_tests: bool


class Crate(NamedTuple):
    name: str
    layer: str | None
    dependencies: list[Dependency]


Crates = dict[Path, Crate]  # by folder


def layer_of(folder: Path) -> str | None:
    match folder.parts:
        case ("litefs", layer, _) if layer in LAYERS:
            return layer
    return TOP_LEVEL.get(str(folder))


def read_metadata(root: Path) -> Any:
    return json.loads(
        run("cargo", "metadata", "--no-deps", "--offline", "--format-version=1", cwd=root)
    )


def crates_of(metadata: Any) -> Crates:
    """Also returns each crate that is a dependency by path, and no member of the workspace."""

    def relative(path: str) -> Path:
        return Path(os.path.relpath(path, metadata["workspace_root"]))

    crates: Crates = {}
    for package in metadata["packages"]:
        folder = relative(package["manifest_path"]).parent
        crates[folder] = crate = Crate(package["name"], layer_of(folder), [])
        for used in package["dependencies"]:
            if used.get("path"):
                crates.setdefault(relative(used["path"]), Crate(used["name"], None, []))
                crate.dependencies.append(Dependency(relative(used["path"]), used["kind"] == "dev"))
    return crates


def route_through_wall(crates: Crates, start: Dependency) -> list[Crate]:
    """Returns the shortest route to a forbidden crate above the wall, or an empty list."""
    routes, seen = [[crates[start.folder]]], {start.folder}
    for route in routes:
        last = route[-1]
        if last.layer in ABOVE_WALL:
            return route
        if last.layer in BELOW_WALL:
            continue  # that crate gets the fault for its own dependencies
        for folder, is_for_tests in last.dependencies:
            if not is_for_tests and folder not in seen:
                seen.add(folder)
                routes.append([*route, crates[folder]])
    return []


def dependency_fault(crates: Crates, crate: Crate, dependency: Dependency) -> str | None:
    def arrows(*route: Crate) -> str:
        return " -> ".join(f"{step.name} ({step.layer})" for step in (crate, *route))

    used = crates[dependency.folder]
    if crate.layer in BELOW_WALL and (route := route_through_wall(crates, dependency)):
        if dependency.is_for_tests:
            return f"{arrows(*route)}: a test crosses the wall; move that test above the wall"
        advice = "move the shared code below the wall, or let litefs-node pass it in"
        return f"{arrows(*route)}: crosses the wall; {advice}"
    if dependency.is_for_tests or used.name in FOR_ALL or (crate.name, used.name) in OLD_UPWARD:
        return None
    if not (crate.layer and used.layer) or LAYERS.index(used.layer) <= LAYERS.index(crate.layer):
        return None
    if used.layer == "testing":
        return f"{arrows(used)}: only tests may use it; move it to [dev-dependencies]"
    return f"{arrows(used)}: depends on a higher layer; move the shared code down to {crate.layer}"


def inclusion_faults(crates: Crates, texts: Sources) -> Iterator[str]:
    def crate_folder(path: Path) -> Path:
        return next((folder for folder in path.parents if folder in crates), Path())

    for path, text in texts.items():
        if layer_of(crate_folder(path)) not in BELOW_WALL or not INCLUSION.search(text):
            continue
        code = NOT_CODE.sub(lambda match: blank(match[0]), text)
        for found in INCLUSION.finditer(text):
            base = crate_folder(path) if found["from_crate"] else path.parent
            file = Path(os.path.normpath(f"{base}/{found['file']}"))
            if code[found.start()] != " " and layer_of(crate_folder(file)) in ABOVE_WALL:
                where = place(path, text, found.start())
                yield f"{where} -> {file}: crosses the wall; move that file below the wall"


def faults(metadata: Any, texts: Sources) -> Iterator[str]:
    crates = crates_of(metadata)
    for folder, crate in sorted(crates.items()):
        name = "litefs" if folder == Path("litefs") else f"litefs-{folder.name}"
        if not crate.layer:
            yield f"{folder} is in no layer; make it a member in litefs/{{{','.join(LAYERS)}}}"
        elif crate.name != name:
            yield f"{folder}: the package is named {crate.name}; name it {name}"
        for dependency in sorted(set(crate.dependencies)):
            if fault := dependency_fault(crates, crate, dependency):
                yield fault
    yield from inclusion_faults(crates, texts)
