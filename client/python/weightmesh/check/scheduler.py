"""Runs each group of checks of `weightmesh check` in a worker process, within a deadline.

A broken driver may crash or hang whatever touches it, and the user must still get a report. So this
process runs no check itself. It starts the workers one after the other, each when the previous one
has ended or used up its head start. Each worker records its progress in a file. At the deadline, a
check that is still running counts as failed, with what it was doing, and all processes are killed.

A Group has the names of its `checks`, in order, and its `head_start_seconds`. A Result is a check's
name, its outcome and a text. While the outcome is RUNNING, the text says what the check is doing.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from .._base.children import adopt_orphans, ends_with_parent, list_children
from .._base.messages import describe_end, say
from .groups import GROUPS, Group
from .results import FAILED, NOT_TESTED, RUNNING, Report, Result, read_report

_POLL_SECONDS = 0.05
# A process that is stuck in a driver ignores SIGKILL, and is left behind after this time.
_KILL_SECONDS_MAX = 3
# These variables describe a job. The checks start jobs of their own, which must not inherit them.
_JOB_PREFIXES = "WEIGHTMESH_", "SLURM_", "TORCHELASTIC_", "MASTER_", "PET_"
_JOB_VARIABLES = "RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "JOB_COMPLETION_INDEX"
# These select the installation and the hardware, which is what the checks examine.
_KEPT_PREFIXES = "WEIGHTMESH_LIBRARY", "WEIGHTMESH_PROGRAMS", "WEIGHTMESH_CPU", "WEIGHTMESH_GPU_"


class _Worker:
    """The process for one group of checks. It gets a subfolder of `folder`, with its log."""

    def __init__(self, group: Group, folder: Path) -> None:
        self._group = group
        self._folder = folder / group.name
        self._folder.mkdir()
        self._began = time.monotonic()
        with (self._folder / "log").open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "weightmesh.check.worker", str(self._folder)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=_environment(folder),
                start_new_session=True,
                preexec_fn=ends_with_parent(signal.SIGKILL),
            )

    def wait(self, deadline: float) -> None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(max(0, deadline - time.monotonic()))

    def report(self, was_interrupted: bool) -> Report:
        """Returns an outcome for each of the group's checks, also if the worker has not ended."""
        code = self._process.poll()
        facts, results = read_report(self._folder / "results")
        results = results or [Result(self._group.checks[0], RUNNING, "starting")]
        for k, (name, outcome, activity) in enumerate(results):
            if outcome != RUNNING:
                continue
            if code is not None:
                detail = (
                    f"its process {describe_end(code)} while {activity}. {self._last_log_line()}"
                )
                results[k] = Result(name, FAILED, detail)
            elif was_interrupted:
                results[k] = Result(name, NOT_TESTED, f"interrupted while {activity}")
            else:
                seconds = time.monotonic() - self._began
                results[k] = Result(name, FAILED, f"still {activity} after {seconds:.0f} s")
        reported = {result.name for result in results}
        missing = [name for name in self._group.checks if name not in reported]
        reason = f'it needs "{results[-1].name}" to pass first'
        return Report(facts, results + [Result(name, NOT_TESTED, reason) for name in missing])

    def _last_log_line(self) -> str:
        return (self._folder / "log").read_text(errors="replace").strip().rpartition("\n")[2]


def run_all(folder: Path, deadline: float) -> tuple[Report, bool]:
    """Returns the report, and whether Ctrl-C has cut it short. Leaves no process behind."""
    inherited = list_children()  # of a shell that has replaced itself by this command
    adopt_orphans()
    workers: list[_Worker] = []
    was_interrupted = False
    try:
        try:
            for group in GROUPS:
                say(f"checking: {', '.join(group.checks)}")
                workers.append(_Worker(group, folder))
                workers[-1].wait(min(deadline, time.monotonic() + group.head_start_seconds))
            for worker in workers:
                worker.wait(deadline)
        except KeyboardInterrupt:
            was_interrupted = True
        reports = [worker.report(was_interrupted) for worker in workers]
    finally:
        _kill_descendants(inherited)
    facts = {name: value for report in reports for name, value in report.facts.items()}
    results = [result for report in reports for result in report.results]
    for group in GROUPS[len(workers) :]:
        results += [Result(name, NOT_TESTED, "interrupted") for name in group.checks]
    return Report(facts, results), was_interrupted


def _environment(folder: Path) -> dict[str, str]:
    """A worker's environment: ours without any job's variables, and with `folder` as TMPDIR."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if name.startswith(_KEPT_PREFIXES)
        or not (name.startswith(_JOB_PREFIXES) or name in _JOB_VARIABLES)
    }
    return {**kept, "TMPDIR": str(folder)}


def _kill_descendants(spared: set[int]) -> None:
    """Kills all descendants. The children of each killed one become ours, and are next."""
    deadline = time.monotonic() + _KILL_SECONDS_MAX
    while (children := list_children() - spared) and time.monotonic() < deadline:
        for child in children:
            with contextlib.suppress(OSError):
                os.kill(child, signal.SIGKILL)
                os.waitpid(child, os.WNOHANG)
        time.sleep(_POLL_SECONDS)
