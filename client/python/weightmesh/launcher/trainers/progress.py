"""Formats a training run's progress and bottlenecks for `weightmesh status` and the final summary.

`run` is the daemon's message RunProgress (proto/weightmesh/v1/progress.proto), and `topology` is
the output of `weightmeshctl topology`. Both are protobuf's JSON, where 64-bit integers are strings.

- A *bottleneck* is what slows the run. The daemon words it as a "finding" and a "cure".
- An *incident* is a bottleneck that has held for part of the run.
- *Local steps* are the optimizer steps that a machine takes between two syncs with the others.
- A *replica* is one copy of the model in training, and a *node* is one machine's daemon.

A machine's `training_share` is its share of the steps that all machines have taken. A bottleneck's
kind is _UNKNOWN while too few steps have been measured, and _NONE if only the trainers' own speed
limits the run.
"""

from __future__ import annotations

from typing import Any
from collections.abc import Iterator

_MACHINES_A_LINE = 4  # keeps a line of the summary readable
_LOST_LINES_MAX = 8  # further lost machines are only counted
_UNKNOWN, _NONE = "BOTTLENECK_KIND_UNSPECIFIED", "BOTTLENECK_KIND_NONE"

Json = dict[str, Any]  # a message of the daemon


def count(number: int, noun: str) -> str:
    """Such as "1 replica" or "3 replicas"."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def describe_time(seconds: float) -> str:
    """Seconds, minutes or hours: the smallest of them whose number stays below 100."""
    if seconds < 100:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"


def _describe_bytes(number: int) -> str:
    return f"{number / 1e6:.1f} MB" if number < 1e9 else f"{number / 1e9:.1f} GB"


def _local_steps(run: Json) -> list[str]:
    """The phrase on local steps as a list, which is empty if the run syncs after every step."""
    return [count(round(run["local_steps"]), "local step")] if run["local_steps"] > 1 else []


def describe_pace(run: Json) -> str:
    """The step, the speed, the remaining time and the local steps, in one line."""
    end, speed = int(run["run_steps"]), run["steps_per_second"]
    parts = [f"step {run['step']} of {end}" if end > 0 else f"step {run['step']}"]
    digits = ".0f" if speed >= 100 else ".3g"
    parts.append(f"{speed:{digits}} steps a second" if speed else "no recent steps")
    if run["seconds_left"] > 0:
        parts.append(f"{describe_time(run['seconds_left'])} left")
    return ", ".join(parts + _local_steps(run))


def describe_bottleneck(found: Json) -> str:
    return ". ".join(filter(None, (found["finding"], found["cure"])))


def _other_incidents(run: Json, shown: Json) -> list[Json]:
    """The run's incidents, except for the bottleneck already `shown`."""
    keys = "kind", "node_id", "is_stall", "is_awaited"  # together they identify a bottleneck
    return [
        each
        for each in run.get("incidents", [])
        if any(each["bottleneck"][key] != shown[key] for key in keys)
    ]


def _describe_lost(machines: list[Json]) -> list[str]:
    """One line for each of the last machines that were lost, and a count of the earlier ones."""
    lines = [each["finding"] for each in machines[-_LOST_LINES_MAX:]]
    if earlier := len(machines) - len(lines):
        lines.append(f"lost {count(earlier, 'more machine')} before these")
    return lines


def _describe_data(run: Json) -> list[str]:
    """Where the checkpoint of a --ddp script is, and how many samples its Trainer has read."""
    return [run[name]["finding"] for name in ("checkpoint", "samples") if run.get(name)]


def describe_findings(run: Json) -> list[str]:
    """The lines for `status`: the present bottleneck, lost machines, and earlier bottlenecks."""
    main = run["bottleneck"]
    lines = _describe_lost([each for each in run.get("lost_machines", []) if not each["is_back"]])
    if main["kind"] in (_UNKNOWN, _NONE):  # then the lost machines matter more, and come first
        lines.append(describe_bottleneck(main))
    else:
        lines.insert(0, describe_bottleneck(main))
    lines += _describe_data(run)
    return lines + [
        f"{'also' if each['is_current'] else 'earlier'} {each['bottleneck']['finding']}"
        for each in _other_incidents(run, main)
    ]


def _summarize_findings(run: Json) -> list[str]:
    """The lines for the summary: the usual bottleneck, those at times, and all lost machines."""
    usual = run["usual_bottleneck"]
    lines = [
        f"at times {describe_bottleneck(each['bottleneck'])}"
        for each in _other_incidents(run, usual)
    ]
    lines += _describe_lost(run.get("lost_machines", []))
    # Do not claim that nothing slowed the run if the lines show that something did.
    if usual["kind"] == _UNKNOWN or (usual["kind"] == _NONE and lines):
        return lines
    return [describe_bottleneck(usual), *lines]


def summarize(run: Json) -> Iterator[str]:
    """The launcher's last lines. There are none if no trainer has reported a step."""
    machines = run["machines"]
    if not any(int(each["steps"]) for each in machines):
        return
    sent = _describe_bytes(sum(int(each["bytes_sent"]) for each in machines))
    parts = [f"step {run['step']} after {describe_time(run['seconds'])}", *_local_steps(run)]
    yield f"summary: {', '.join(parts)}, {sent} exchanged"
    for line in _summarize_findings(run) + _describe_data(run):
        yield f"summary: {line}"
    shares = [f"{each['name']} {100 * each['training_share']:.1f} %" for each in machines]
    if len(shares) > 1:
        for first in range(0, len(shares), _MACHINES_A_LINE):
            yield f"summary: trained by {', '.join(shares[first : first + _MACHINES_A_LINE])}"


def describe_losses(run: Json, topology: Json) -> Iterator[str]:
    """Warns if half or more of the machines were lost. The shares of training would hide that."""
    # A machine is not lost if it still answers, or if a replica of it has left the run in order.
    present = {node["info"]["node_id"] for node in topology["nodes"] if node["reachable"]}
    present |= {
        replica["node_id"]
        for replica in topology["replicas"]
        if replica["run_id"] == run["run_id"] and replica["info"]["state"] == "REPLICA_STATE_LEFT"
    }
    machines = {each["node_id"] for each in run["machines"] if int(each["steps"])}
    survivors = machines & present
    if survivors != machines and 2 * len(survivors) <= len(machines):
        yield (
            f"summary: {len(survivors)} of {len(machines)} machines finished alone. The "
            "rest died or were cut off, and their later steps are not in this model"
        )


def describe_survivors(topology: Json, had_rank_0: bool) -> list[str]:
    """Tells a user who has interrupted this launch that other machines are still training."""
    reachable = {node["info"]["node_id"] for node in topology["nodes"] if node["reachable"]}
    training = {
        replica["node_id"]
        for replica in topology["replicas"]
        if replica["info"]["state"] == "REPLICA_STATE_ACTIVE"
    }
    others = (reachable & training) - {topology["self"]}
    if not others:
        return []
    loss = ", without rank 0 and its checkpoints" if had_rank_0 else ""
    return [
        f"the job trains on with {count(len(others), 'other machine')}{loss}. To end it, run "
        "`weightmesh stop` on one of them"
    ]
