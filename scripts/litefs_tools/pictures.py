"""Draws the pictures of the manual: docs/pictures/NAME.txt becomes NAME.svg beside it.

A source has a title, a line with the columns, and then one step a line:

    # Title
    program | primary | replica
    program -> primary: an arrow with a text above it
    primary: a box in one column
    primary .. replica: a box across columns

usage: draw [--check]     --check writes nothing, and fails if a picture differs from its source
"""

import html
import re
import sys
import textwrap

from litefs_tools.harness.paths import TOP

COLUMN, STEP, LINE, MARGIN, HEAD = 190, 18, 16, 20, 76
STYLE = """
.page{fill:#fff} text{font:13px system-ui,sans-serif;fill:#1f2328;text-anchor:middle} .title{font-weight:600;font-size:15px}
.name{font-weight:600} .life{stroke:#d0d7de} .arrow{stroke:#0969da;stroke-width:1.5;marker-end:url(#tip)} #tip path{fill:#0969da}
.box{fill:#ddf4ff;stroke:#54aeff} .head{fill:#f6f8fa;stroke:#d0d7de}
"""


def text(x: int, y: int, line: str, kind: str = "") -> str:
    kind = f' class="{kind}"' if kind else ""
    return f'<text{kind} x="{x}" y="{y}">{html.escape(line)}</text>'


def wrap(what: str, width: int) -> list[str]:
    """Wraps to lines of about the same length."""
    lines = textwrap.wrap(what, width)
    while width > 1 and len(narrower := textwrap.wrap(what, width - 1)) == len(lines):
        width, lines = width - 1, narrower
    return lines


def draw(source: str) -> str:
    title, columns, *steps = [line.strip() for line in source.splitlines() if line.strip()]
    names = [name.strip() for name in columns.split("|")]
    middle = {name: MARGIN + COLUMN * i + COLUMN // 2 for i, name in enumerate(names)}
    width, y, parts = COLUMN * len(names) + 2 * MARGIN, HEAD + 24, []
    for step in steps:
        where, what = re.split(r":\s+", step, maxsplit=1)
        first, kind, last = (re.split(r"\s+(->|\.\.)\s+", where) + ["", where])[:3]
        if not kind:
            last = first
        if first not in middle or last not in middle:
            sys.exit(f"no such column: {step}")
        a, b = middle[first], middle[last]
        room = abs(a - b) - 20 if kind == "->" else abs(a - b) + COLUMN - 30
        lines = wrap(what, max(room // 7, 18))
        if kind == "->":
            for line in lines:
                y += LINE
                parts.append(text((a + b) // 2, y - 4, line))
            y += 4
            parts.append(
                f'<line class="arrow" x1="{a}" y1="{y}" x2="{b + (-3 if b > a else 3)}" y2="{y}"/>'
            )
        else:
            left, height = min(a, b) - COLUMN // 2 + 8, LINE * len(lines) + 10
            parts.append(
                f'<rect class="box" x="{left}" y="{y}" width="{abs(a - b) + COLUMN - 16}" height="{height}" rx="5"/>'
            )
            parts += [
                text((a + b) // 2, y + LINE * (i + 1) + 1, line) for i, line in enumerate(lines)
            ]
            y += height
        y += STEP
    head = [text(width // 2, 28, title.lstrip("# "), "title")]
    for name, x in middle.items():
        head.append(f'<line class="life" x1="{x}" y1="{HEAD}" x2="{x}" y2="{y}"/>')
        head.append(
            f'<rect class="head" x="{x - COLUMN // 2 + 8}" y="{HEAD - 28}" width="{COLUMN - 16}" height="28" rx="5"/>'
        )
        head.append(text(x, HEAD - 9, name, "name"))
    size = f'width="{width}" height="{y + MARGIN}" viewBox="0 0 {width} {y + MARGIN}"'
    tip = '<marker id="tip" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="7" markerHeight="7" orient="auto"><path d="M0 0 8 4 0 8z"/></marker>'
    top = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img">',
        f"<title>{html.escape(title.lstrip('# '))}</title>",
    ]
    top += [
        f"<style>{STYLE}</style><defs>{tip}</defs>",
        '<rect class="page" width="100%" height="100%" rx="8"/>',
    ]
    return "\n".join([*top, *head, *parts, "</svg>", ""])


def main() -> None:
    stale = []
    for source in sorted((TOP / "docs/pictures").glob("*.txt")):
        picture, drawn = source.with_suffix(".svg"), draw(source.read_text())
        if "--check" not in sys.argv:
            picture.write_text(drawn)
        elif not picture.exists() or picture.read_text() != drawn:
            stale.append(picture.name)
    if stale:
        sys.exit(f"not what their sources say, run scripts/draw: {', '.join(stale)}")
