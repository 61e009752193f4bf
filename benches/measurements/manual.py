"""Measures the tables of the manual again, and writes their figures.

A line such as "`scripts/bench cpu -n 2` (0.4.0, load 0.3):" is a caption. Its command gives the
tables up to the next caption or heading. The page chooses its rows and columns by their labels.
Where two printed tables have the same labels, the page's first cell is a part of the title.
"""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.programs import output

PAGES = [TOP / "docs/reference/benchmarks.md", TOP / "docs/internals/benchmark-details.md"]
CAPTION = re.compile(r"`scripts/bench ([^`]+)` \([^)]*\):")


class Figure(NamedTuple):
    title: str
    row: str
    column: str
    text: str


def cells(line: str) -> list[str]:
    return [cell.strip() for cell in line.strip()[1:-1].split("|")]


def figures(printed: str) -> list[Figure]:
    found: list[Figure] = []
    for table in printed.split("\n### ")[1:]:
        title, *lines = table.splitlines()
        head, _, *rows = (cells(line) for line in lines if line.startswith("|"))
        for label, *texts in rows:
            found += (Figure(title, label, *it) for it in zip(head[1:], texts, strict=True))
    return found


def look_up(measured: Sequence[Figure], corner: str, row: str, column: str) -> str:
    found = [it for it in measured if (it.row, it.column) == (row, column)]
    if len(found) > 1:
        found = [it for it in found if corner in it.title]
    if len(found) != 1:
        raise Failure(f'the command gives {len(found)} figures for "{row}" and "{column}"')
    return found[0].text


def filled(lines: Sequence[str], measured: Sequence[Figure]) -> list[str]:
    """Returns the lines of a page with the new figures in their tables."""
    new: list[str] = []
    head: list[str] = []
    for line in lines:
        if not line.startswith("|"):
            head = []
        elif not head:
            head = cells(line)
        elif not line.startswith("|-"):
            label = cells(line)[0]
            texts = (look_up(measured, head[0], label, column) for column in head[1:])
            line = f"| {' | '.join([label, *texts])} |"
        new.append(line)
    return new


@cache
def measure(words: str, litefs: Path, is_trained: bool) -> tuple[str, list[Figure]]:
    """Returns the conditions of a run, and its figures. Captions with one command share a run."""
    version = output(litefs, "version").split()[1].replace("+", " at ")
    version += ", trained" * is_trained
    conditions = f"{version}, {report.processor()}, load {os.getloadavg()[0]:.1f}"
    command = [str(TOP / "scripts/bench"), *shlex.split(words), "--litefs", str(litefs)]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    sys.stdout.write(done.stdout)
    if done.returncode:
        raise Failure(f"`scripts/bench {words}` has failed, so its tables stay as they are")
    return conditions, figures(done.stdout)


def run(litefs: Path, parts: Sequence[str], is_trained: bool) -> None:
    """Runs the captions of these parts, on the user's page first."""
    for page in PAGES:
        fill_page(page, litefs, parts, is_trained)


def fill_page(page: Path, litefs: Path, parts: Sequence[str], is_trained: bool) -> None:
    """Runs one page's captions of these parts. The page is saved after each."""
    lines = page.read_text().splitlines()
    ends = [no for no, line in enumerate(lines) if line.startswith("#") or CAPTION.fullmatch(line)]
    for start, end in zip(ends, [*ends[1:], len(lines)], strict=True):
        caption = CAPTION.fullmatch(lines[start])
        if not caption or caption[1].split()[0] not in parts:
            continue
        try:
            conditions, measured = measure(caption[1], litefs, is_trained)
            lines[start:end] = filled(lines[start:end], measured)
        except Failure as failure:
            report.failed(f"{page.name}:{start + 1}", failure)
            continue
        lines[start] = f"`scripts/bench {caption[1]}` ({conditions}):"
        page.write_text("\n".join(lines) + "\n")
