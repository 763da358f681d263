"""The results of `weightmesh check`: how a worker process records them, and how they are printed.

A check may crash or hang its worker, as with a broken GPU driver. So the worker appends each result
and each step of its progress to a file of JSON lines, and the main process reads that file. A
report has *facts*, such as versions and hardware, and one result for each check.
"""

from __future__ import annotations

import json
import textwrap
from pathlib import Path
from typing import Callable, NamedTuple
from collections.abc import Mapping, Sequence

OK, FAILED, NOT_TESTED = "ok", "FAILED", "not tested"
RUNNING = "running"  # The detail says what the check is doing. The report never shows this outcome.

_LINE_WIDTH = 110


class NotTested(Exception):
    """A check raises this if the machine lacks what it needs. The text says what is missing."""


class Result(NamedTuple):
    name: str  # of the check
    outcome: str  # OK, FAILED, NOT_TESTED or RUNNING
    detail: str  # what it has found, or why it has not passed


class Report(NamedTuple):
    facts: dict[str, str]  # versions and hardware, by name
    results: list[Result]


class Recorder:
    """Appends each result to a file at once, so that it survives a crash or hang of the worker."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._current_check = ""

    def run(self, name: str, check: Callable[[], str]) -> bool:
        """Records the outcome of `check`, which returns what it has found. True if it passed."""
        self._current_check = name
        self.progress("starting")
        try:
            result = Result(name, OK, check())
        except NotTested as reason:
            result = Result(name, NOT_TESTED, str(reason))
        except Exception as error:
            # The checks raise RuntimeError with a complete message. Any other type is worth
            # showing.
            kind = "" if type(error) is RuntimeError else f"{type(error).__name__}: "
            result = Result(name, FAILED, f"{kind}{error}")
        self.add(result)
        return result.outcome == OK

    def progress(self, activity: str) -> None:
        """Notes what the current check is doing. The report names that if the check hangs."""
        self.add(Result(self._current_check, RUNNING, activity))

    def add(self, result: Result) -> None:
        self._append({"result": result})

    def fact(self, name: str, value: str) -> None:
        self._append({"facts": {name: value}})

    def _append(self, entry: Mapping[str, object]) -> None:
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(entry) + "\n")


def read_report(path: Path) -> Report:
    """Returns what a Recorder has written, with only the last result of each check."""
    facts: dict[str, str] = {}
    results: dict[str, Result] = {}
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    for line in text.split("\n")[:-1]:  # A killed worker may have left half a line.
        entry = json.loads(line)
        facts.update(entry.get("facts", {}))
        if "result" in entry:
            result = Result(*entry["result"])
            results[result.name] = result
    return Report(facts, list(results.values()))


def render(report: Report, seconds: float) -> str:
    """The report's text: the facts, a table of the results, and a total with the time taken."""
    lines = [_row(f"{name:<12}", value) for name, value in report.facts.items()] + [""]
    width = max(len(result.name) for result in report.results) + 2
    for name, outcome, detail in report.results:
        lines.append(_row(f"{outcome:<12}{name:<{width}}", detail))
    return "\n".join([*lines, "", f"{_count(report.results)} in {seconds:.0f} s"])


def _row(head: str, text: str) -> str:
    """`head` followed by `text`, which is wrapped in a column of its own."""
    return textwrap.fill(
        " ".join(text.split()),
        _LINE_WIDTH,
        initial_indent=head,
        subsequent_indent=" " * len(head),
        break_long_words=False,
        break_on_hyphens=False,
    )


def _count(results: Sequence[Result]) -> str:
    outcomes = [result.outcome for result in results]
    return ", ".join(f"{outcomes.count(each)} {each.lower()}" for each in (OK, FAILED, NOT_TESTED))
