"""What the founders of a run have brought: how they tell each other, and how the user is told."""

from __future__ import annotations

import time
from typing import Any, Callable, NamedTuple, Sequence

from .._job import number_of
from .._native.resume import Choice, Holder, Holding, Verdict, choose_start, count_steps
from .entries import Header

START_OVER = '`weightmesh run --start-over` or Mesh(start_over="a new name")'
_LINES_MAX = 12

# Gets a number for the meeting, a rank and a value. Returns the value of the highest rank.
Broadcast = Callable[[int, int, Any], Any]


class Report(NamedTuple):
    """Of one replica. Most fields are as in weightmesh_holder."""

    holds: int = Holding.NOTHING
    step: int = 0
    shared_step: int = 0
    job: int = 0
    job_is_guessed: bool = False
    started_over: str = ""
    run_id: str = ""  # that has written the file
    saved_at: float = 0.0
    path: str = ""
    problem: str = ""  # why the file is unusable
    continues_job: bool = True  # False: the weights are only the base of a new job
    starts_over: str = ""
    is_first: bool = False
    replica: str = ""
    entered_step: int = 0
    is_quantized: bool = False

    def encode(self) -> list[object]:
        """Release 0.6 does not know the last field."""
        return list(self if self.is_quantized else self[:-1])

    def holder(self, run_id: str) -> Holder:
        same = "holds", "step", "shared_step", "job", "job_is_guessed", "is_first", "entered_step"
        return Holder(
            **{name: getattr(self, name) for name in same},
            is_quantized=self.is_quantized,
            is_of_run=self.run_id == run_id,
            saved_at_ms=max(int(1000 * self.saved_at), 0),
            started_over=number_of(self.started_over),
            starts_over=number_of(self.starts_over),
        )

    def describe(self) -> str:
        if self.problem:
            return f"{self.replica}: {self.problem}"
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self.saved_at))
        job = f"run {self.run_id}" if self.job_is_guessed else f"job {self.job >> 40:06x}"
        return f"{self.replica}: {self.path} has step {self.step} of {job}, from {when}"


def report_of(header: Header | None, holds: Holding, path: str) -> Report:
    if header is None:
        return Report(holds, path=path)
    version, job = header.version, header.job
    known = job.number, job.is_guessed, job.start_over, version.run_id, header.saved_at
    report = Report(holds, version.step, version.shared_step, *known, path=path)
    return report._replace(is_quantized=version.is_quantized)


def discounted_step(step: int) -> int:
    """The step of exact weights that are worth as much as quantized ones of `step`."""
    holder = Report(Holding.CHECKPOINT, step, step, is_quantized=True).holder("")
    return max(count_steps(holder, holder), 1)


def choose(reports: Sequence[Report], run_id: str, run_step: int) -> Choice:
    return choose_start([each.holder(run_id) for each in reports], run_step)


def gather(own: Report, count: int, run_id: str, step: int, broadcast: Broadcast) -> list[Report]:
    """All `count` founders call it, and get the same list. It has the reports of all, unless nobody
    objects to that of the highest step. Then it has only that one."""
    if count < 2:
        return [own]
    reports = [Report(*broadcast(0, own.entered_step, own.encode()))]
    disagrees = _disagrees(reports[0], own, run_id, step)
    while len(reports) < count:
        is_known = any(each.replica == own.replica for each in reports)
        must_report = disagrees if len(reports) == 1 else True
        rank = 0 if is_known else 1 + must_report
        found, found_must_report = broadcast(len(reports), rank, [own.encode(), must_report])
        if not found_must_report:
            break
        reports.append(Report(*found))
    return reports


def _disagrees(highest: Report, own: Report, run_id: str, step: int) -> bool:
    if own.replica == highest.replica:
        return False
    choice = choose([highest, own], run_id, step)
    is_plain = choice.verdict == Verdict.RESUME and choice.best == 0 and not choice.enters_again
    has_other = own.holds != Holding.NOTHING and (choice.yields[1] or own.job != highest.job)
    return not is_plain or has_other


def describe_refusal(reports: Sequence[Report], choice: Choice) -> str:
    """Empty if the run may start."""
    lines = [each.describe() for each in reports if each.path]
    if len(lines) > _LINES_MAX:  # the files of each job are worth a line
        lines = list({each.job: each.describe() for each in reports if each.path}.values())
    files = "".join(f"\n  {line}" for line in sorted(lines)[:_LINES_MAX])
    keeps = f"To begin a new job and keep the old files, use {START_OVER}"
    if choice.verdict == Verdict.WHICH_JOB:
        return (
            "the checkpoints are of different jobs, and it is unclear which one is meant. Nothing "
            f"has started, and no file has changed.{files}\nMove the files of the other job away, "
            f"and start again. {keeps}"
        )
    if choice.verdict == Verdict.NONE_USABLE:
        best = reports[choice.best]
        cause = best.problem if len(reports) == 1 else best.describe()
        return f"{cause}. No replica has a usable checkpoint, so nothing has started. {keeps}"
    if choice.verdict == Verdict.WHICH_REQUEST:
        names = sorted({each.starts_over for each in reports} - {""})
        return f"the replicas start over by different names, {names}: give only one of them"
    return ""
