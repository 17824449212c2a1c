"""Prints progress to standard error, and formats the table of medians."""

import statistics
import sys


def progress(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


class Table:
    """The figures of all runs, by row and system."""

    def __init__(self, columns: list[str], runs: int) -> None:
        self.columns = columns
        self.runs = runs
        self.rows: dict[str, dict[str, list[float]]] = {}

    def add(self, column: str, row: str, value: float) -> None:
        self.rows.setdefault(row, {}).setdefault(column, []).append(value)

    def cell(self, values: list[float]) -> str:
        if not values:
            return ""
        median = statistics.median(values)
        decimals = 0 if median >= 100 else 1 if median >= 10 else 2
        note = f" ({len(values)} of {self.runs} runs)" if len(values) < self.runs else ""
        return f"{median:,.{decimals}f}{note}"

    def markdown(self) -> str:
        lines = ["| | " + " | ".join(self.columns) + " |", "|---" * (len(self.columns) + 1) + "|"]
        for row, values in self.rows.items():
            cells = [self.cell(values.get(column, [])) for column in self.columns]
            lines.append("| " + " | ".join([row, *cells]) + " |")
        return "\n".join(lines)
