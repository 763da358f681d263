"""Lets the replicas that start a run together, its *founders*, compare their checkpoints.

Each machine may have found a different file: an older one, none, or one of another *job*, which is
an unrelated training. Each founder describes its file in a Report. `gather` exchanges the reports,
and `choose` lets the C library pick the one to resume from. If the choice is ambiguous,
`describe_refusal` explains that to the user.

A founder whose weights are dropped *yields*. A user who wants a new job instead of a resume *starts
over*, and gives that request a name, so that it takes effect only once.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.

A report's `holds` says where the weights come from: NOTHING for a new model, CHECKPOINT and
NAMED_FILE for the files of Mesh(checkpoint=) and Mesh(resume=), WEIGHTS if the script has loaded
them, and UNUSABLE for a file that cannot be loaded.

The library's Choice has a `verdict`, the index of the `best` report, and for each report whether it
`yields`. `enters_again` says that the daemons have handed out other weights than the best, so all
founders must enter the run once more.
"""

from __future__ import annotations

import time
from typing import Any, Callable, NamedTuple
from collections.abc import Sequence

from .._base.job import number_of
from .._native import declarations as c
from .._native.resume import Choice, choose_start, count_steps, next_poll
from .._storage.entries import Header

START_OVER = '`weightmesh run --start-over` or Mesh(start_over="a new name")'
_LINES_MAX = 12  # of the list of files in an error message

# A collective call among the founders: broadcast(call number, priority, value). All of them get the
# value that was given with the highest priority.
Broadcast = Callable[[int, int, Any], Any]


class Report(NamedTuple):
    """What one replica has loaded. It travels as a list."""

    holds: int = c.Holding.NOTHING  # where the weights come from
    step: int = 0
    shared_step: int = 0  # any later steps were taken alone, cut off from the run
    job: int = 0  # Job.number; 0: unknown
    job_is_guessed: bool = False  # the file is too old to name its job
    started_over: str = ""  # the start-over name with which the file's job began
    run_id: str = ""  # the run that wrote the file
    saved_at: float = 0.0
    path: str = ""
    problem: str = ""  # why the file is unusable
    continues_job: bool = True  # False: the weights are only the base of a new job
    starts_over: str = ""  # the start-over name that the user has given to this launch
    is_first: bool = False  # the user started the job on this machine
    replica: str = ""
    entered_step: int = 0  # the step that the replica told the daemon, which may differ from `step`
    is_quantized: bool = False  # the weights descend from an 8-bit copy, so exact ones are better

    def holder(self, run_id: str) -> c.Holder:
        """The same facts as a struct for the library. `run_id` names the present run."""
        same = "holds", "step", "shared_step", "job", "job_is_guessed", "is_first", "entered_step"
        return c.Holder(
            **{name: getattr(self, name) for name in same},
            is_quantized=self.is_quantized,
            is_of_run=self.run_id == run_id,
            saved_at_ms=max(int(1000 * self.saved_at), 0),
            # The struct takes a hash of each name.
            started_over=number_of(self.started_over),
            starts_over=number_of(self.starts_over),
        )

    def describe(self) -> str:
        """One line about this replica's file, for an error message."""
        if self.problem:
            return f"{self.replica}: {self.problem}"
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self.saved_at))
        # The upper 24 bits of the job's number are enough to tell jobs apart in a message.
        job = f"run {self.run_id}" if self.job_is_guessed else f"job {self.job >> 40:06x}"
        return f"{self.replica}: {self.path} has step {self.step} of {job}, from {when}"


def report_of(header: Header | None, holds: c.Holding, path: str) -> Report:
    """The report for a file with this header, or for one whose header cannot be read."""
    if header is None:
        return Report(holds, path=path)
    version, job = header.version, header.job
    return Report(
        holds,
        step=version.step,
        shared_step=version.shared_step,
        job=job.number,
        job_is_guessed=job.is_guessed,
        started_over=job.start_over,
        run_id=version.run_id,
        saved_at=header.saved_at,
        path=path,
        is_quantized=version.is_quantized,
    )


def discounted_step(step: int) -> int:
    """The lower step that quantized weights of `step` count as when they meet exact ones."""
    # `count_steps` is the library's rule for how many of a replica's steps count.
    holder = Report(c.Holding.CHECKPOINT, step, step, is_quantized=True).holder("")
    return max(count_steps(holder, holder), 1)


def choose(reports: Sequence[Report], run_id: str, run_step: int) -> Choice:
    """Decides how the run starts. The daemons have given it the weights of `run_step`."""
    return choose_start([each.holder(run_id) for each in reports], run_step)


def gather(own: Report, count: int, run_id: str, step: int, broadcast: Broadcast) -> list[Report]:
    """Returns the reports that decide the start, `own` among them. All `count` founders call it."""
    heard: list[Report] = []
    holders: list[c.Holder] = []
    is_heard = False
    while (priority := next_poll(holders, own.holder(run_id), is_heard, count, step)) is not None:
        heard.append(Report(*broadcast(len(heard), priority, list(own))))
        holders.append(heard[-1].holder(run_id))
        is_heard |= heard[-1].replica == own.replica
    return heard if is_heard else [*heard, own]


def describe_refusal(reports: Sequence[Report], choice: Choice) -> str:
    """The error message if the library has refused to choose; empty if the run may start."""
    lines = [each.describe() for each in reports if each.path]
    if len(lines) > _LINES_MAX:  # show one file per job
        lines = list({each.job: each.describe() for each in reports if each.path}.values())
    files = "".join(f"\n  {line}" for line in sorted(lines)[:_LINES_MAX])
    keeps = f"To begin a new job and keep the old files, use {START_OVER}"
    if choice.verdict == c.StartVerdict.WHICH_JOB:
        return (
            "the checkpoints are of different jobs, and it is unclear which to resume. Nothing "
            f"has started, and no file has changed.{files}\nMove the files of the other job away, "
            f"and start again. {keeps}"
        )
    if choice.verdict == c.StartVerdict.NONE_USABLE:
        best = reports[choice.best]
        cause = best.problem if len(reports) == 1 else best.describe()
        return f"{cause}. No replica has a usable checkpoint, so nothing has started. {keeps}"
    if choice.verdict == c.StartVerdict.WHICH_REQUEST:
        names = sorted({each.starts_over for each in reports} - {""})
        return f"the replicas have different start_over names, {names}: use only one of them"
    return ""
