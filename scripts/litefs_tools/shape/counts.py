"""Counts the product in each layer, without tests, simulations, comments and blank lines."""

import re
from collections import Counter, defaultdict

from .layers import LAYERS, layer_of
from .source import NOT_CODE, Sources, blank, without_tests

NOT_PRODUCT = re.compile(
    r"(^|/)(tests?|sim|simulation|jepsen|testkit|gate-model|fuzz|benches|examples|testing"
    r"|\w+_tests?|test_\w+)(/|\.rs$)"
)
COLUMNS = {
    "lines": re.compile(r"\S.*"),
    "traits": re.compile(r"\btrait \w"),
    # Calls of functions by any path. A method of that name is no sleep of a thread or a task.
    "sleeps": re.compile(r"(?<![.\w])(?<!fn )sleep(?:_until)?\("),
    "constants of time": re.compile(r"const \w+: Duration"),
}
NO_LAYER = "no layer"


def masked(literal: re.Match[str]) -> str:
    """Blanks a comment. The lines of a string count, but its words do not."""
    return blank(literal[0]) if literal[0].startswith("/") else re.sub(r"\S", "x", literal[0])


def by_layer(texts: Sources) -> dict[str, Counter[str]]:
    codes = {path: NOT_CODE.sub(masked, text) for path, text in texts.items()}
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for path, code in without_tests(texts, codes).items():
        if not NOT_PRODUCT.search(str(path)):
            crate = next((up.parent for up in path.parents if up.name == "src"), path.parent)
            for column, pattern in COLUMNS.items():
                counts[layer_of(crate) or NO_LAYER][column] += len(pattern.findall(code))
    return {layer: counts[layer] for layer in (*LAYERS, NO_LAYER) if layer in counts}


def print_table(texts: Sources) -> None:
    rows = by_layer(texts)
    rows["total"] = sum(rows.values(), Counter[str]())
    print(f"{'layer':12}", *(f"   {column}" for column in COLUMNS))
    for layer, counts in rows.items():
        print(f"{layer:12}", *(f"{counts[column]:{len(column) + 3},}" for column in COLUMNS))
