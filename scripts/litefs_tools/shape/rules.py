"""Checks the shape of the Rust code inside each crate.

It fails on:
- an import cycle through a folder, at any level of any crate, outside tests;
- an import cycle among the plain files of a crate in `ACYCLIC`;
- an import between two modules that must not know each other (`APART`);
- a central type with too many fields or `impl` blocks, or one that is not found (`CENTRAL`);
- a trait or a type with too many methods in its crate, outside tests (`MAX_METHODS`);
- code outside the role's folders that has a part of the role, or publishes it (`ROLE_PARTS`);
- a function of more than 100 lines, outside tests;
- a struct with more than 12 public fields, unless it derives Serialize or Deserialize.

Such a struct mirrors a stored or served format, and is printed.

In other crates, the plain files of one folder may import each other. A module may use what its
parent defines. A name that the parent only imports counts for the module that has it.
"""

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from .source import (
    ATTRIBUTES,
    NOT_CODE,
    VISIBILITY,
    Sources,
    blank,
    item_end,
    module_dir,
    place,
    without_tests,
)

MAX_FUNCTION_LINES = 100
MAX_PUBLIC_FIELDS = 12
MAX_METHODS = {"trait": 20, "type": 60}
DB = Path("litefs/storage/db/src")
CLUSTER = Path("litefs/replication/cluster/src")
PROXY = Path("litefs/replication/proxy/src")
ACYCLIC = {CLUSTER}
APART = {DB / "primary", DB / "replica"}
# Cycles that are older than the rule: a folder, and its modules that each start one. Add none.
OLD_CYCLES = {
    Path("consensus/src"): {"storage"},
    Path("fuse/src"): {"cache", "mirror"},
    Path("jepsen/src"): {"checker", "cluster", "http", "nemesis", "workload"},
}
# The name of a type, with its crate, and the most fields and `impl` blocks that it may have.
CENTRAL = {
    "Db": (DB, 15, 10),
    "Election": (CLUSTER, 12, 1),
    "Handoff": (CLUSTER, 9, 3),
    "Ports": (CLUSTER, 15, 3),
    "Proxy": (PROXY, 17, 9),
}
# Traits and types that are older than `MAX_METHODS`, with the most for each. Raise and add none.
MANY_METHODS = {
    (Path("litefs/replication/stream/src"), "Sink"): 32,
    (Path("litefs/replication/stream/src"), "Source"): 23,
    (Path("fuse/src"), "Volume"): 31,
    (DB, "Primary"): 146,
    (DB, "Replica"): 94,
    (DB, "DbFiles"): 79,
    (Path("consensus/src"), "Cluster"): 88,
    (Path("litefs/storage/files/src"), "Files"): 87,
    (Path("fuse/src"), "Shared"): 78,
    (Path("litefs/formats/txlog/src"), "Log"): 65,
    (Path("litefs/storage/mount/src"), "LiteVolume"): 64,
}
# `protocol::role` owns the role, and `cluster::role` publishes it. So do a start and a benchmark.
ROLE_PARTS = re.compile(
    r"role\.(kind|epoch|is_draining|has_doubts)|stops_lending|roles\.changing|\bview\)?\.publish\("
)
ROLE_OWNERS = re.compile(r"/role/|role_view|/phases/opened\.rs|^benches/")

STRUCT = re.compile(rf"({ATTRIBUTES}){VISIBILITY}\bstruct\s+(\w+)")
OWNER = re.compile(rf"^ *{VISIBILITY}(?:unsafe )?(impl|trait)\b([^{{]*)\{{", re.MULTILINE)
FUNCTION = re.compile(r"\bfn\s+(\$?\w+)")
PATH = re.compile(r"\w+(?:::\w+)*(?:::)?")

# For each module of a folder, the others there that it imports, with one place where it does.
Imports = dict[str, dict[str, str]]
Names = tuple[str, ...]


@dataclass
class Report:
    faults: list[str]
    exceptions: list[str]


def long_functions(path: Path, code: str) -> Iterator[str]:
    for function in FUNCTION.finditer(code):
        start = function.start()
        line_count = code.count("\n", start, item_end(code, start)) + 1
        if line_count > MAX_FUNCTION_LINES:
            yield f"{place(path, code, start)}: fn {function[1]} has {line_count} lines"


def wide_structs(path: Path, code: str) -> Iterator[tuple[str, bool]]:
    """Yields each struct with too many public fields, and whether it mirrors a format."""
    for struct in STRUCT.finditer(code):
        body = code[struct.end() : item_end(code, struct.end())]
        count = len(re.findall(r"\bpub\b", body))
        if count > MAX_PUBLIC_FIELDS:
            where = place(path, code, struct.end())
            is_format = re.search(r"derive\([^)]*\b(Serialize|Deserialize)\b", struct[1])
            yield f"{where}: struct {struct[2]} has {count} public fields", bool(is_format)


def leaves(code: str, start: int) -> Iterator[Names]:
    """Yields `a::b` for that path at `start`, and both `a::b` and `a::c` for `a::{b, c}`."""
    path = PATH.match(code, start)
    names = tuple(re.findall(r"\w+", path[0])) if path else ()
    start = path.end() if path else start
    if code[start : start + 1] != "{" or (path and not path[0].rstrip().endswith("::")):
        yield names
        return
    start += 1
    while (end := item_end(code, start, ",")) > start:
        start += len(code[start:end]) - len(code[start:end].lstrip())
        if start < end:
            yield from (names + rest for rest in leaves(code, start))
        start = end


def source_dir(path: Path) -> Path:
    return next((parent for parent in path.parents if parent.name == "src"), path.parent)


def targets(path: Path, code: str) -> Iterator[tuple[Path, int]]:
    """Yields each name of its own crate that a file uses, as a path, with the offset."""
    inline = [
        range(block.start(), item_end(code, block.start()))
        for block in re.finditer(r"\bmod \w+ \{", code)
    ]
    children = "".join(rf"|(?<=\buse )(?={name}::)" for name in re.findall(r"\bmod (\w+);", code))
    for prefix in re.finditer(rf"\bcrate::|(?:\bsuper::)+|\bself::{children}", code):
        base = source_dir(path) if prefix[0] == "crate::" else module_dir(path)
        for _ in range(prefix[0].count("super") - sum(prefix.start() in b for b in inline)):
            base = base.parent
        for names in leaves(code, prefix.end()):
            yield base.joinpath(*(name for name in names if name != "self")), prefix.start()


def imports(shipped: Sources) -> dict[Path, Imports]:
    """Returns the imports between the modules of each folder."""
    used = {path: list(targets(path, code)) for path, code in shipped.items()}
    modules = {module_dir(path) for path in shipped}
    modules |= {parent for module in modules for parent in module.parents}
    passed_on = {
        module_dir(path) / target.name: target
        for path, found in used.items()
        for target, _ in found
        if module_dir(path) in target.parent.parents
        and module_dir(path) / target.name not in modules
    }
    graphs: dict[Path, Imports] = {}
    for path, found in used.items():
        module = module_dir(path)
        for named, offset in found:
            target = next((passed_on[p] for p in (named, *named.parents) if p in passed_on), named)
            folder = next(parent for parent in module.parents if parent in target.parents)
            ours, theirs = module.relative_to(folder).parts[0], target.relative_to(folder).parts[0]
            if ours != theirs and folder / theirs in modules:
                edges = graphs.setdefault(folder, {}).setdefault(ours, {})
                edges.setdefault(theirs, place(path, shipped[path], offset))
    return graphs


def shortest_cycle(graph: Imports, start: str) -> list[str]:
    routes, seen = [[start]], {start}
    for route in routes:
        edges = graph.get(route[-1], {})
        if start in edges:
            return route
        routes += [[*route, name] for name in sorted(edges.keys() - seen)]
        seen.update(edges)
    return []


def cycles(graph: Imports, starts: set[str]) -> Iterator[str]:
    reported: set[str] = set()
    for start in sorted(starts):
        if start not in reported and (cycle := shortest_cycle(graph, start)):
            reported.update(cycle)
            pairs = zip(cycle, [*cycle[1:], start], strict=True)
            yield "import cycle: " + ", ".join(f"{a} -> {b} ({graph[a][b]})" for a, b in pairs)


def import_faults(shipped: Sources) -> Iterator[str]:
    folders = {parent for path in shipped for parent in path.parents}
    for folder, graph in sorted(imports(shipped).items()):
        counts_files = not ACYCLIC.isdisjoint([folder, *folder.parents])
        starts = {name for name in graph if counts_files or folder / name in folders}
        yield from cycles(graph, starts - OLD_CYCLES.get(folder, set()))
        for ours, edges in graph.items():
            for theirs, where in edges.items():
                if {folder / ours, folder / theirs} == APART:
                    yield f"{where}: {ours} must not import {theirs}"


def central_faults(shipped: Sources) -> Iterator[str]:
    for name, (crate, max_fields, max_impls) in CENTRAL.items():
        code = "\n".join(code for path, code in shipped.items() if crate in path.parents)
        structs = list(re.finditer(rf"\bstruct {name}\b", code))
        if not structs:
            yield f"struct {name} is not in {crate}; change CENTRAL"
        for struct in structs:
            body = code[struct.end() : item_end(code, struct.end())]
            if (count := len(re.findall(r"\w: ", body))) > max_fields:
                yield f"struct {name} has {count} fields; the most is {max_fields}"
        impls = re.findall(rf"\bimpl\b[^{{;()]*[ :]{name} \{{", code)
        if len(impls) > max_impls:
            yield f"{name} has {len(impls)} impl blocks; the most is {max_impls}"


def method_counts(shipped: Sources) -> Counter[tuple[Path, str, str]]:
    """Counts functions by crate, kind and name. A trait's methods count only for that trait."""
    counts = Counter[tuple[Path, str, str]]()
    for path, code in shipped.items():
        for block in OWNER.finditer(code):
            head = re.split(r"\bwhere\b", block[2])[0].replace("->", "")
            while (shorter := re.sub(r"<[^<>]*>", "", head)) != head:
                head = shorter
            words = re.findall(r"\w+", head)
            if block[1] == "impl" and "for" in words:
                continue
            kind, name = ("trait", words[0]) if block[1] == "trait" else ("type", words[-1])
            start, end = block.end(), item_end(code, block.end() - 1)
            while function := FUNCTION.search(code, start, end):
                counts[source_dir(path), kind, name] += 1
                start = item_end(code, function.start())
    return counts


def method_faults(shipped: Sources) -> Iterator[str]:
    for (crate, kind, name), count in method_counts(shipped).items():
        if count > (most := MANY_METHODS.get((crate, name), MAX_METHODS[kind])):
            yield f"{crate}: {kind} {name} has {count} methods; the most is {most}"


def role_faults(path: Path, code: str) -> Iterator[str]:
    if not ROLE_OWNERS.search(str(path)):
        for part in ROLE_PARTS.finditer(code):
            yield f"{place(path, code, part.start())}: only the role's owner may use {part[0]}"


def check(texts: Sources) -> Report:
    codes = {path: NOT_CODE.sub(lambda m: blank(m[0]), text) for path, text in texts.items()}
    shipped = without_tests(texts, codes)
    report = Report(faults=[*import_faults(shipped), *central_faults(shipped)], exceptions=[])
    report.faults += method_faults(shipped)
    for path, code in shipped.items():
        report.faults += [*long_functions(path, code), *role_faults(path, code)]
    for path, code in codes.items():
        for line, is_format in wide_structs(path, code):
            (report.exceptions if is_format else report.faults).append(line)
    return report
