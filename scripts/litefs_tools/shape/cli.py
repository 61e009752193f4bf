"""Checks the layers of the crates and the shape of their code, and counts the product by layer.

layers.py and rules.py in scripts/litefs_tools/shape state the rules. Each run first tests the rules
on samples.
"""

import argparse
import sys
from pathlib import Path

from litefs_tools.harness.errors import Failure
from litefs_tools.harness.paths import TOP

from . import counts, layer_samples, layers, rule_samples, rules
from .source import read_workspace


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=Path, metavar="CHECKOUT", help="only count that checkout")
    if other := parser.parse_args().count:
        if not (other / "Cargo.toml").is_file():
            parser.error(f"{other} has no Cargo.toml")
        counts.print_table(read_workspace(other))
        return 0
    rule_samples.check_samples()
    layer_samples.check_samples()
    try:
        metadata = layers.read_metadata(TOP)
    except (Failure, OSError) as error:
        sys.exit(f"shape: cannot read Cargo's graph: {error}")
    texts = read_workspace(TOP)
    report = rules.check(texts)
    for line in report.exceptions:
        print(f"allowed, mirrors a format: {line}")
    counts.print_table(texts)
    faults = [*layers.faults(metadata, texts), *report.faults]
    for line in faults:
        print(f"failed: {line}")
    if report.faults:
        print(
            f"shape: split functions past {rules.MAX_FUNCTION_LINES} lines, group public fields "
            f"past {rules.MAX_PUBLIC_FIELDS}, split a trait or type with too many methods by job, "
            "and move the shared code of a cycle into a lower module"
        )
    if not faults:
        print(f"shape: {len(metadata['packages'])} crates and {len(texts)} files pass")
    return int(bool(faults))
