"""Reads Rust code as text, and expects what rustfmt writes."""

import re
import sys
import tomllib
from pathlib import Path

NOT_CODE = re.compile(
    r"""//[^\n]* | /\*.*?\*/
      | \b[bc]?r(?P<hashes>\#*)".*?"(?P=hashes)
      | "(?:\\.|[^"\\])*"
      | '(?:\\.[^']*|[^'\\])'""",
    re.DOTALL | re.VERBOSE,
)
TEST_ONLY = re.compile(r"#\[cfg\((?:test|all\(test\b[^\]]*)\)\]")
ATTRIBUTES = r"(?:#\[[^\]]*\]\s*)*"
VISIBILITY = r"(?:pub(?:\([^)]*\))?\s+)?"
ITEM = re.compile(rf"\s*{ATTRIBUTES}{VISIBILITY}(?:async |unsafe )*(?:fn|impl|struct|enum|trait)\b")
PUNCTUATION = re.compile(r"[()\[\]{};,]")

Sources = dict[Path, str]


def blank(text: str) -> str:
    """Returns spaces in place of `text`, so that offsets and line numbers stay the same."""
    return "\n".join(" " * len(line) for line in text.split("\n"))


def place(path: Path, code: str, offset: int) -> str:
    line_no = code.count("\n", 0, offset) + 1
    return f"{path}:{line_no}"


def item_end(code: str, start: int, enders: str = ";}") -> int:
    """Returns the offset after the first of `enders` outside brackets, or where the block ends."""
    depth = 0
    for mark in PUNCTUATION.finditer(code, start):
        depth += (mark[0] in "([{") - (mark[0] in ")]}")
        if depth < 0:
            return mark.start()
        if depth == 0 and mark[0] in enders:
            return mark.end()
    return len(code)


def module_dir(path: Path) -> Path:
    return path.parent if path.stem in ("mod", "lib", "main") else path.with_suffix("")


def without_tests(texts: Sources, codes: Sources) -> Sources:
    """Leaves out `tests` folders, and the items and modules that only tests compile."""
    shipped: Sources = {}
    test_paths: set[Path] = set()
    for path, code in codes.items():
        while mark := TEST_ONLY.search(code):
            # A comma ends a field or an arm, but may stand among the generics of an item.
            start = mark.start()
            end = item_end(code, start, ";}" if ITEM.match(code, start) else ";},")
            if module := re.search(r"\bmod (\w+);$", code[start:end]):
                named = re.search(r'#\[path = "(.*)"\]', texts[path][start:end])
                file = path.parent / named[1] if named else module_dir(path) / f"{module[1]}.rs"
                test_paths |= {file, file.with_suffix("")}
            code = code[:start] + blank(code[start:end]) + code[end:]
        shipped[path] = code
    return {
        path: code
        for path, code in shipped.items()
        if "tests" not in path.parts and test_paths.isdisjoint([path, *path.parents])
    }


def read_workspace(root: Path) -> Sources:
    paths = sorted(root.glob("benches/rust/*.rs"))
    for member in tomllib.loads((root / "Cargo.toml").read_text())["workspace"]["members"]:
        found = [
            path
            for folder in ("src", "tests", "examples", "benches")
            for path in sorted(root.glob(f"{member}/{folder}/**/*.rs"))
        ]
        if not found:
            sys.exit(f"shape: found no Rust code in the workspace member {member}")
        paths += [*found, *root.glob(f"{member}/build.rs")]
    return {path.relative_to(root): path.read_text() for path in paths}
