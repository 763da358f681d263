"""A run's progress in words, from the message RunProgress (proto/weightmesh/v1/progress.proto)."""

from __future__ import annotations

from typing import Any, Iterator

_MACHINES_A_LINE = 4


def count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def describe_time(seconds: float) -> str:
    if seconds < 100:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"


def _describe_bytes(number: int) -> str:
    return f"{number / 1e6:.1f} MB" if number < 1e9 else f"{number / 1e9:.1f} GB"


def _local_steps(run: Any) -> list[str]:
    return [count(round(run["local_steps"]), "local step")] * (run["local_steps"] > 1)


def describe_pace(run: Any) -> str:
    end, speed = int(run["run_steps"]), run["steps_per_second"]
    parts = [f"step {run['step']}" + f" of {end}" * (end > 0)]
    digits = ".0f" if speed >= 100 else ".3g"
    parts += [f"{speed:{digits}} steps a second" if speed else "no steps lately"]
    parts += [f"{describe_time(run['seconds_left'])} left"] * (run["seconds_left"] > 0)
    return ", ".join(parts + _local_steps(run))


def describe_bottleneck(found: Any) -> str:
    return ". ".join(filter(None, (found["finding"], found["cure"])))


def summarize(run: Any) -> Iterator[str]:
    """The launcher's last lines. There are none if no trainer has reported a step."""
    machines = run["machines"]
    if not any(int(each["steps"]) for each in machines):
        return
    sent = _describe_bytes(sum(int(each["bytes_sent"]) for each in machines))
    parts = [f"step {run['step']} after {describe_time(run['seconds'])}", *_local_steps(run)]
    yield f"summary: {', '.join(parts)}, {sent} exchanged"
    if run["usual_bottleneck"]["kind"] != "BOTTLENECK_KIND_UNSPECIFIED":
        yield f"summary: {describe_bottleneck(run['usual_bottleneck'])}"
    shares = [f"{each['name']} {100 * each['training_share']:.1f} %" for each in machines]
    for first in range(0, len(shares) if len(shares) > 1 else 0, _MACHINES_A_LINE):
        yield f"summary: trained by {', '.join(shares[first : first + _MACHINES_A_LINE])}"


def describe_losses(run: Any, topology: Any) -> Iterator[str]:
    """The summary's last line, because its shares would hide that machines were cut off."""
    present = {node["info"]["node_id"] for node in topology["nodes"] if node["reachable"]}
    present |= {
        replica["node_id"]
        for replica in topology["replicas"]
        if replica["run_id"] == run["run_id"] and replica["info"]["state"] == "REPLICA_STATE_LEFT"
    }
    machines = {each["node_id"] for each in run["machines"] if int(each["steps"])}
    if machines - present and 2 * len(machines & present) <= len(machines):
        yield (
            f"summary: {len(machines & present)} of {len(machines)} machines ended alone; the rest "
            "died or were cut off, and their later steps are not in this model"
        )
