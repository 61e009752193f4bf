"""Counts cases, and prints those that differ."""

from typing import TextIO

from litefs_tools.harness.checks import Outcomes

SHOWN = 3  # differences of one subject; the log has all


class Tally:
    def __init__(self, log: TextIO) -> None:
        self.log = log
        self.case_count = self.different_count = 0
        self.outcomes = Outcomes()  # one for each subject

    def add(self, subject: str, case_count: int, differences: list[str]) -> None:
        self.case_count += case_count
        self.different_count += len(differences)
        line = f"{subject}: {case_count} cases, {len(differences)} different"
        shown = [line, *(text[:400] for text in differences[:SHOWN])]
        self.outcomes.add("failed" if differences else "passed", "\n    ".join(shown))
        print(line, *differences, sep="\n  ", file=self.log, flush=True)

    def compare(self, subject: str, plain: dict[str, str], mount: dict[str, str]) -> None:
        cases = plain | mount
        differences = [
            f"{case}: plain {plain.get(case, 'not run')}, mount {mount.get(case, 'not run')}"
            for case in cases
            if plain.get(case) != mount.get(case)
        ]
        self.add(subject, len(cases), differences)

    def skip(self, subject: str, reason: object) -> None:
        self.outcomes.add("skipped", f"{subject}: {reason}")
        print(f"skipped: {subject}: {reason}", file=self.log, flush=True)

    def summary(self) -> str:
        return (
            f"{self.case_count} cases, "
            f"{self.case_count - self.different_count} equal, {self.different_count} different"
        )
