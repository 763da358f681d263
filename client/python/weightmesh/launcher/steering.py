"""Implements `weightmesh checkpoint`, `stop`, `evict`, `admit` and `undrain`.

These commands act on a training job that is already running. Each runs the weightmeshctl command of
the same name, which needs a daemon's address and a certificate. This module spares the user both:
it finds the right daemon among those that the user's `weightmesh run` commands have started on this
machine. A *run*, which --run selects, is the training of one model within a job.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from .arguments.command_line import ON_MACHINES, ON_RUNS
from .node.ctl import DaemonClient
from .status import NO_JOB, find_daemons, whole_run_id


def _choose_daemon(ctl: Path, run_id: str | None) -> DaemonClient:
    """The daemon of the only job, or of the job with `run_id`. Any daemon of a job will do."""
    jobs: dict[DaemonClient, set[str]] = {}  # one daemon of each job, with the job's run ids
    nodes: set[str] = set()  # all daemons of those jobs, so that no job is counted twice
    problem = NO_JOB
    for daemon in find_daemons(ctl):
        try:
            topology = daemon.query("topology")
        except RuntimeError as error:  # it may be starting, or ending
            problem = f"the daemon at {daemon.address} does not answer: {error}"
            continue
        if topology["self"] not in nodes:
            jobs[daemon] = {whole_run_id(each["run_id"]) for each in topology["replicas"]}
        nodes.update(node["info"]["node_id"] for node in topology["nodes"] if node["reachable"])
    if not jobs:
        raise RuntimeError(problem)
    fitting = [daemon for daemon, runs in jobs.items() if run_id is None or run_id in runs]
    if len(fitting) == 1:
        return fitting[0]
    names = ", ".join(sorted(set().union(*jobs.values()))) or "none has a trainer yet"
    if not fitting:
        raise RuntimeError(f'no job on this machine has a run "{run_id}"; the runs: {names}')
    if run_id is None:
        raise ValueError(f"{len(jobs)} jobs run on this machine; choose one with --run: {names}")
    lines = "".join(f"\n    {daemon.line_for_user()}" for daemon in fitting)
    raise ValueError(f'several jobs have a run "{run_id}"; give your command to one of:{lines}')


def steer(ctl: Path, options: argparse.Namespace) -> int:
    """Runs the command in `options`, and returns weightmeshctl's exit code."""
    words = [options.action]
    if options.wait_seconds is not None:
        words.append(f"--wait-ms={1000 * options.wait_seconds}")
    if options.action == "stop" and options.at_next_save:
        words.append("--at-next-save")
    if options.json:
        words.append("--output=json")
    if options.action in ON_RUNS and options.run is not None:
        words.append(f"--run={options.run}")
    if options.action in ON_MACHINES and options.machine is not None:
        words += ["--", options.machine]
    return _choose_daemon(ctl, options.run).show(*words)
