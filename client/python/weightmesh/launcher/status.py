"""`weightmesh status`: the jobs that this user's launchers run on this machine."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path
from typing import Any, Iterator

from .addresses import CONTROL_PORT, Address, parse_address
from .ctl import USER_CERTIFICATE, DaemonClient
from .ports import Hosts

_SPEED_SECONDS = 1.0
_PART_COLUMNS = "OWNS", "LOCAL STEPS", "LATE UPDATES", "REPAIRS"


def _find_daemons(ctl: Path) -> Iterator[DaemonClient]:
    """By their command lines, because a launcher may have another TMPDIR, or a private one."""
    network = os.readlink("/proc/self/ns/net")
    for process in sorted(Path("/proc").glob("[0-9]*"), key=lambda path: int(path.name)):
        with contextlib.suppress(OSError, KeyError):
            words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
            if "--launched" not in words or process.stat().st_uid != os.getuid():
                continue
            if os.readlink(process / "ns/net") != network:
                continue
            options = {name: value for name, _, value in (word.partition("=") for word in words)}
            listen = parse_address(options["--listen"], CONTROL_PORT)
            folder = Path(f"{process}/root{options['--state-directory']}").parent
            address = Address(Hosts(listen.host, "").inner, listen.port)
            yield DaemonClient(ctl, address, folder / "tls" / USER_CERTIFICATE)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def _step(replicas: list[Any]) -> tuple[str, int]:
    """Trainers in C may report no steps."""
    step = max((int(each["info"]["step"]) for each in replicas), default=0)
    rounds = max((int(each["info"]["published_round"]) for each in replicas), default=0)
    return ("round", rounds) if rounds and not step else ("step", step)


def _describe_run(run: Any, before: Any, now: Any, seconds: float) -> str:
    name, live = run["run_id"], _count(int(run["live_replicas"]), "replica")
    if not run["started"]:
        return f"run {name} waits: {live} of {run['founding']['config']['replicas_min']}"
    earlier, (unit, step) = (
        _step([each for each in topology["replicas"] if each["run_id"] == name])
        for topology in (before, now)
    )
    speed = max(0, step - earlier[1]) / seconds
    pace = f"{speed:.3g} {unit}s a second" if speed else f"no exchange in the last {seconds:.0f} s"
    return f"run {name}: {live}, {unit} {step}, {pace}"


def _describe_reports(stats: Any, run_id: str) -> Iterator[str]:
    for each in stats.get("run_scalars", []):  # an older daemon has none
        if each["run_id"] == run_id:
            replicas = _count(int(each["replicas"]), "replica")
            yield f"  {each['name']} {float(each['mean']):.5g}, the mean of {replicas}"


def _describe_shares(topology: Any, run_id: str) -> Iterator[str]:
    for each in topology["replicas"]:
        if each["run_id"] == run_id and each.get("share_reason"):
            name, period = each["info"]["name"], each["share_period"]
            yield f"  {name} takes part in 1 of {period} exchanges: {each['share_reason']}"


def _describe_parts(replicas: list[Any]) -> list[str]:
    """The cells of _PART_COLUMNS for the replicas of one machine."""
    parts = [each["info"]["global_part"] for each in replicas if "global_part" in each["info"]]
    if not parts:
        return [""] * len(_PART_COLUMNS)
    owned = sum(int(part["owned_parameters"]) / int(part["parameters"]) for part in parts)
    updates, late, repairs = (
        sum(int(part[name]) for part in parts) for name in ("updates", "late_updates", "repairs")
    )
    return [
        "too slow" if all(part["is_left_out"] for part in parts) else f"{100 * owned:.1f} %",
        str(max(part["local_steps"] for part in parts) or ""),
        f"{late} of {updates}",
        str(repairs),
    ]


def _describe_machines(topology: Any, links: Any, run_ids: set[str]) -> Iterator[list[str]]:
    paths = {link["node_id"]: link for link in links["links"]}
    has_parts = any(
        each["run_id"] in run_ids and "global_part" in each["info"] for each in topology["replicas"]
    )
    yield ["MACHINE", "REPLICAS", "STEP", *(_PART_COLUMNS if has_parts else ()), "PATH"]
    for node in topology["nodes"]:
        node_id = node["info"]["node_id"]
        own = [
            each
            for each in topology["replicas"]
            if each["node_id"] == node_id and each["run_id"] in run_ids and each["reachable"]
        ]
        link = paths.get(node_id, {})
        if node_id == topology["self"]:
            path = "this machine"
        elif not node["reachable"]:
            path = f"gone: {node['unreachable_reason']}"
        else:
            parts = link.get("transport"), link.get("device"), link.get("encrypted") and "encrypted"
            path = ", ".join(filter(None, parts)) or "not used yet"
        names = " ".join(sorted({each["info"]["name"] for each in own})) or "none"
        step = str(_step(own)[1]) if own else ""
        parts_cells = _describe_parts(own) if has_parts else []
        yield [node["info"]["control_address"], names, step, *parts_cells, path]


def _describe(daemon: DaemonClient) -> str:
    before, asked_at = daemon.ask("topology"), time.monotonic()
    time.sleep(_SPEED_SECONDS)
    now = daemon.ask("topology")
    seconds = time.monotonic() - asked_at
    runs = [
        run
        for run in daemon.ask("runs")["runs"]
        if not run["founding"]["config"].get("is_transfer") and int(run["live_replicas"])
    ]
    machines = _count(sum(node["reachable"] for node in now["nodes"]), "machine")
    lines = [f"a job of {machines}"]
    stats = daemon.ask("stats")
    for run in runs:
        lines += [_describe_run(run, before, now, seconds)]
        lines += _describe_reports(stats, run["run_id"])
        lines += _describe_shares(now, run["run_id"])
    lines += [] if runs else ["no trainer has come"]
    page = daemon.ask("config")["config"].get("http_address", "")
    lines += [f"the page: http://{page}"] if page not in ("", "none") else []
    rows = list(_describe_machines(now, daemon.ask("links"), {run["run_id"] for run in runs}))
    widths = [max(map(len, column)) for column in zip(*rows)]
    lines += ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    return "\n".join(lines)


def show_status(ctl: Path) -> None:
    """RuntimeError: there is no job, or no daemon answers."""
    problem = "no job of yours runs on this machine; `weightmesh run` starts one"
    texts = []
    for daemon in _find_daemons(ctl):
        try:
            texts.append(_describe(daemon))
        except RuntimeError as error:  # it may be starting, or ending
            problem = f"the daemon at {daemon.address} does not answer: {error}"
    if not texts:
        raise RuntimeError(problem)
    print("\n\n".join(texts))
