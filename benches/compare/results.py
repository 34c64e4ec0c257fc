"""Reads the files that the runner saved, and computes medians across rounds."""

import json
import statistics
from dataclasses import dataclass


@dataclass(frozen=True)
class Figure:
    """The median, minimum and maximum of one metric across all rounds."""

    median: float
    low: float
    high: float

    @property
    def spread(self):
        """Half of the range, relative to the median."""
        return (self.high - self.low) / 2 / self.median if self.median else 0


@dataclass(frozen=True)
class Case:
    """The samples of one workload, keyed by table column."""

    section: str
    title: str
    cause: str = None
    samples: dict = None

    @property
    def columns(self):
        return list(self.samples or {})

    def failed(self, column):
        return column in self.columns and any("error" in sample for sample in self.samples[column])

    def figure(self, column, field="rate"):
        """Returns a `Figure`, or `None` if the column was not measured or any of its rounds failed."""
        if column not in self.columns or self.failed(column) or field not in self.samples[column][0]:
            return None
        values = [sample[field] for sample in self.samples[column]]
        return Figure(statistics.median(values), min(values), max(values))

    def ratio(self, peer, field="rate"):
        """Returns catstore's median divided by the peer's, or `None` if either is missing."""
        ours, theirs = self.figure("catstore", field), self.figure(peer, field)
        return ours.median / theirs.median if ours and theirs and theirs.median > 0 else None


class Results:
    """The saved sections, keyed by name. A section or case that has not been measured is treated as empty."""

    def __init__(self, directory, names):
        paths = {name: directory / f"{name}.json" for name in names}
        self.sections = {name: json.loads(path.read_text()) for name, path in paths.items() if path.exists()}

    @property
    def is_smoke_test(self):
        return any(section["settings"]["quick"] for section in self.sections.values())

    def cases(self, *names):
        found = [(name, self.sections[name]["cases"]) for name in names if name in self.sections]
        return [Case(name, title, **case) for name, cases in found for title, case in cases.items()]

    def case(self, section, title):
        return next((case for case in self.cases(section) if case.title == title), Case(section, title))


def number(value):
    """Formats a number with three significant digits, or two if it is below ten."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{value:.1f}" if rounded >= 1 else f"{value:.2f}"
