"""Implements `weightmesh status`, which shows this user's training jobs on this machine.

It finds their daemons in /proc, queries each with weightmeshctl, and formats the JSON answers:
`topology`, `runs`, `stats` and `links`, whose messages are defined in proto/weightmesh/v1. For each
job it prints a few lines on each run, and then a table of the machines.

- A *run* is the training of one model, and a *replica* is one copy of that model.
- A *trainer* is the process that trains a replica, and a *node* is one machine's daemon.
- With local_steps="auto", each replica *owns* a slice of the global model. It applies the updates
  that all replicas send for that slice. The messages call the slice `global_part`.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from collections.abc import Iterator

from .._base import regime
from .host.addresses import CONTROL_PORT, Address, parse_address
from .node.ctl import USER_CERTIFICATE, DaemonClient
from .node.ports import Hosts
from .trainers.progress import Json, count, describe_findings, describe_pace, describe_time

NO_JOB = (
    "no job of yours runs on this machine; `weightmesh run` starts one. For other daemons, use "
    "`weightmeshctl status`"
)
# A first query makes the daemon refresh its view of the other machines. This is the time for their
# answers to arrive.
_RENEWAL_SECONDS = 1.0
_CLEAR_SCREEN = "\x1b[H\x1b[2J"
# The words for a node's `readiness`. Other values are not shown.
_STATES = {f"READINESS_{word.upper()}": word for word in ("draining", "drained", "ending")}
# The columns on each machine's slice of the global model. Only runs with such slices have them.
_PART_COLUMNS = "OWNS", "LOCAL STEPS", "LATE UPDATES", "REPAIRS"


def find_daemons(ctl: Path) -> Iterator[DaemonClient]:
    """Yields a client for each daemon that a `weightmesh run` of this user has started here.

    It searches command lines, not folders, because a launcher may have a private TMPDIR.
    """
    network = os.readlink("/proc/self/ns/net")
    for process in sorted(Path("/proc").glob("[0-9]*"), key=lambda path: int(path.name)):
        with contextlib.suppress(OSError, KeyError):
            words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
            # The launcher starts its daemon with this flag.
            if "--launched" not in words or process.stat().st_uid != os.getuid():
                continue
            if os.readlink(process / "ns/net") != network:  # its address would be out of reach
                continue
            options = {name: value for name, _, value in (word.partition("=") for word in words)}
            listen = parse_address(options["--listen"], CONTROL_PORT)
            # Through /proc/PID/root the path also works if the daemon has mounts of its own.
            folder = Path(f"{process}/root{options['--state-directory']}").parent
            # `inner` turns a wildcard address into loopback.
            address = Address(Hosts(listen.host, "").inner, listen.port)
            yield DaemonClient(ctl, address, folder / "tls" / USER_CERTIFICATE)


def whole_run_id(run_id: str) -> str:
    """Strips the suffix "#0", "#1" and so on. Under FSDP2 each shard has a run of its own."""
    return re.sub(r"(?<=.)#[0-9]+$", "", run_id)


def _step(replicas: list[Json]) -> int:
    """The highest step. Trainers in C may report no steps, and then their syncs are counted."""
    step = max((int(each["info"]["step"]) for each in replicas), default=0)
    rounds = max((int(each["info"]["published_round"]) for each in replicas), default=0)
    return step or rounds


def _trainers(topology: Json, run_id: str) -> list[Json]:
    """The reports of the run's live trainers."""
    own = [each for each in topology["replicas"] if each["run_id"] == run_id]
    return [each["trainer"] for each in own if each["reachable"] and "trainer" in each]


def _describe_run(run: Json, progress: Json | None, topology: Json, stats: Json) -> Iterator[str]:
    """The lines on one run: its pace, bottlenecks, reported values and checkpoints."""
    name, live = run["run_id"], count(int(run["live_replicas"]), "replica")
    if not run["started"]:
        # The run starts once `replicas_min` replicas have connected.
        yield f"run {name} waits: {live} of {run['founding']['config']['replicas_min']}"
        return
    trainers = _trainers(topology, name)
    parts = [live, describe_pace(progress)] if progress else [live]
    # A trainer has seen an operator's request to stop.
    if any(each["stops"] for each in trainers):
        parts.append("stopping")
    yield f"run {name}: {', '.join(parts)}"
    reports = list(_describe_reports(stats, name))
    if progress:
        yield from (f"  {line}" for line in describe_findings(progress))
        if "loss" in progress and not any(each.startswith("  loss ") for each in reports):
            yield f"  loss {float(progress['loss']):.5g}"
    yield from reports
    yield from _describe_regime(topology, name)
    yield from _describe_checkpoints(trainers)
    yield from _describe_shares(topology, name)


def _describe_regime(topology: Json, run_id: str) -> Iterator[str]:
    """Says whether the outer optimizer assumes pretraining or fine-tuning, which is the *regime*.

    That is usually one line. The replicas can disagree only until their first syncs.
    """
    own = [each for each in topology["replicas"] if each["run_id"] == run_id and each["reachable"]]
    reported = {each["info"].get("global_part", {}).get("regime") for each in own}
    for name, number in regime.NUMBERS.items():
        if f"REGIME_{name.upper().replace('-', '_')}" in reported:
            yield f"  {regime.describe(number)}"


def _describe_checkpoints(trainers: list[Json]) -> Iterator[str]:
    """The latest checkpoint of any trainer, and the first error in saving one."""
    saved = [each for each in trainers if each["checkpoint_path"]]
    if saved:
        last = min(saved, key=lambda each: int(each["checkpoint_age_ms"]))
        age = describe_time(int(last["checkpoint_age_ms"]) / 1000)
        step, path = last["checkpoint_step"], last["checkpoint_path"]
        yield f"  last checkpoint: step {step}, {age} ago, in {path}"
    elif any(each["is_steerable"] for each in trainers):  # it could save on request
        yield "  weightmesh has written no checkpoint yet"
    errors = [each["checkpoint_error"] for each in trainers if each["checkpoint_error"]]
    if errors:
        yield f"  {count(len(errors), 'replica')} cannot save: {errors[0]}"


def _describe_reports(stats: Json, run_id: str) -> Iterator[str]:
    """The values that the script has passed to Mesh.report, averaged over the replicas."""
    for each in stats.get("run_scalars", []):
        if each["run_id"] == run_id:
            replicas = count(int(each["replicas"]), "replica")
            yield f"  {each['name']} {float(each['mean']):.5g}, the mean of {replicas}"


def _describe_shares(topology: Json, run_id: str) -> Iterator[str]:
    """Lists the replicas that sync less often than the others, and why."""
    for each in topology["replicas"]:
        if each["run_id"] == run_id and each.get("share_reason"):
            name, period = each["info"]["name"], each["share_period"]
            yield f"  {name} takes part in 1 of {period} exchanges: {each['share_reason']}"


def _describe_parts(replicas: list[Json]) -> list[str]:
    """The cells of _PART_COLUMNS for the replicas of one machine."""
    parts = [each["info"]["global_part"] for each in replicas if "global_part" in each["info"]]
    if not parts:
        return [""] * len(_PART_COLUMNS)
    owned = sum(int(part["owned_parameters"]) / int(part["parameters"]) for part in parts)
    # How many of a replica's updates have entered the model, how many of those have missed a sync,
    # and how many segments it has had to copy from another replica.
    updates, late, repairs = (
        sum(int(part[name]) for part in parts) for name in ("updates", "late_updates", "repairs")
    )
    is_left_out = all(part["is_left_out"] for part in parts)  # no slice is given to this machine
    return [
        "too slow" if is_left_out else f"{100 * owned:.1f} %",
        str(max(part["local_steps"] for part in parts) or ""),
        f"{late} of {updates}",
        str(repairs),
    ]


def _describe_path(node: Json, link: Json, is_self: bool) -> str:
    """The cell PATH: the machine's state if it is special, and how weights travel to it."""
    if is_self:
        path = "this machine"
    elif not node["reachable"]:
        path = f"gone: {node['unreachable_reason']}"
    else:
        parts = link.get("transport"), link.get("device"), link.get("encrypted") and "encrypted"
        path = ", ".join(filter(None, parts)) or "not used yet"
    if node.get("is_evicted"):
        return f"evicted; {path}"
    state = _STATES.get(node.get("readiness", ""))
    return f"{state}; {path}" if state and node["reachable"] else path


def _describe_machines(topology: Json, links: Json, run_ids: set[str]) -> Iterator[list[str]]:
    """The table of machines: its header, and then the cells of each row."""
    paths = {link["node_id"]: link for link in links["links"]}
    has_parts = any(
        each["run_id"] in run_ids and "global_part" in each["info"] for each in topology["replicas"]
    )
    part_columns = _PART_COLUMNS if has_parts else ()
    yield ["MACHINE", "HOST", "NODE", "REPLICAS", "STEP", *part_columns, "PATH"]
    for node in topology["nodes"]:
        node_id = node["info"]["node_id"]
        own = [
            each
            for each in topology["replicas"]
            if each["node_id"] == node_id and each["run_id"] in run_ids and each["reachable"]
        ]
        path = _describe_path(node, paths.get(node_id, {}), node_id == topology["self"])
        names = " ".join(sorted({each["info"]["name"] for each in own})) or "none"
        step = str(_step(own)) if own else ""
        parts_cells = _describe_parts(own) if has_parts else []
        place = node["info"]["control_address"], node.get("host_name", ""), node_id[:8]
        yield [*place, names, step, *parts_cells, path]


def _describe(daemon: DaemonClient) -> str:
    """The whole status text of one job."""
    # Each query is a process with a TLS handshake, which takes long on a machine that trains.
    with ThreadPoolExecutor() as pool:
        asked = {name: pool.submit(daemon.query, name) for name in ("config", "links")}
        daemon.progress()  # triggers the refresh
        time.sleep(_RENEWAL_SECONDS)
        asked |= {name: pool.submit(daemon.query, name) for name in ("topology", "runs", "stats")}
        progress = daemon.progress()
    topology, stats, links = (asked[name].result() for name in ("topology", "stats", "links"))
    # A run with `is_transfer` only carries state to a machine that joins, and is not shown.
    runs = [
        run
        for run in asked["runs"].result()["runs"]
        if not run["founding"]["config"].get("is_transfer") and int(run["live_replicas"])
    ]
    machines = count(sum(node["reachable"] for node in topology["nodes"]), "machine")
    lines = [f"a job of {machines}"]
    for run in runs:
        lines += _describe_run(run, progress.get(run["run_id"]), topology, stats)
    if not runs:
        lines.append("no trainer has connected yet")
    page = asked["config"].result()["config"].get("http_address", "")
    if page not in ("", "none"):
        lines.append(f"the page: http://{page}")
    if links["unused_rdma"]:
        lines.append(links["unused_rdma"])
    rows = list(_describe_machines(topology, links, {run["run_id"] for run in runs}))
    widths = [max(map(len, column)) for column in zip(*rows)]
    lines += ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    return "\n".join(lines)


def _describe_jobs(ctl: Path) -> Iterator[str]:
    """Yields the text of all jobs again and again. Raises as show_status does."""
    while True:
        problem, texts = NO_JOB, []
        for daemon in find_daemons(ctl):
            try:
                texts.append(_describe(daemon))
            except RuntimeError as error:  # it may be starting, or ending
                problem = f"the daemon at {daemon.address} does not answer: {error}"
        if not texts:
            raise RuntimeError(problem)
        yield "\n\n".join(texts)


def show_status(ctl: Path) -> None:
    """Prints the status once. Raises RuntimeError if there is no job, or no daemon answers."""
    print(next(_describe_jobs(ctl)))


def watch_status(ctl: Path) -> None:
    """Prints the status until Ctrl-C or the jobs' end. At first it raises as show_status does."""
    texts = _describe_jobs(ctl)
    with contextlib.suppress(KeyboardInterrupt):
        text = next(texts)
        while True:
            print(_CLEAR_SCREEN + text if sys.stdout.isatty() else text + "\n", flush=True)
            try:
                text = next(texts)
            except RuntimeError as error:
                print(error)
                return
