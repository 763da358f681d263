"""A run's progress in words, from the message RunProgress (proto/weightmesh/v1/progress.proto)."""

from __future__ import annotations

from typing import Any, Iterator

_MACHINES_A_LINE = 4
_LOST_LINES_MAX = 8
_UNKNOWN, _NONE = "BOTTLENECK_KIND_UNSPECIFIED", "BOTTLENECK_KIND_NONE"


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
    parts += [f"{speed:{digits}} steps a second" if speed else "no recent steps"]
    parts += [f"{describe_time(run['seconds_left'])} left"] * (run["seconds_left"] > 0)
    return ", ".join(parts + _local_steps(run))


def describe_bottleneck(found: Any) -> str:
    return ". ".join(filter(None, (found["finding"], found["cure"])))


def _other_incidents(run: Any, shown: Any) -> list[Any]:
    """Leaves out the incident that would repeat `shown`. An older daemon lists none."""
    keys = "kind", "node_id", "is_stall", "is_awaited"
    return [
        each
        for each in run.get("incidents", [])
        if any(each["bottleneck"][key] != shown[key] for key in keys)
    ]


def _describe_lost(machines: list[Any]) -> list[str]:
    lines = [each["finding"] for each in machines[-_LOST_LINES_MAX:]]
    if earlier := len(machines) - len(lines):
        lines.append(f"lost {count(earlier, 'more machine')} before these")
    return lines


def describe_findings(run: Any) -> list[str]:
    """The status's lines on what limits the run, what it has lost, and what limited it earlier."""
    main = run["bottleneck"]
    lines = _describe_lost([each for each in run.get("lost_machines", []) if not each["is_back"]])
    lines.insert(len(lines) if main["kind"] in (_UNKNOWN, _NONE) else 0, describe_bottleneck(main))
    return lines + [
        f"{'also' if each['is_current'] else 'earlier'} {each['bottleneck']['finding']}"
        for each in _other_incidents(run, main)
    ]


def _summarize_findings(run: Any) -> list[str]:
    usual = run["usual_bottleneck"]
    lines = [
        f"at times {describe_bottleneck(each['bottleneck'])}"
        for each in _other_incidents(run, usual)
    ]
    lines += _describe_lost(run.get("lost_machines", []))
    if usual["kind"] == _UNKNOWN or (usual["kind"] == _NONE and lines):
        return lines
    return [describe_bottleneck(usual), *lines]


def summarize(run: Any) -> Iterator[str]:
    """The launcher's last lines. There are none if no trainer has reported a step."""
    machines = run["machines"]
    if not any(int(each["steps"]) for each in machines):
        return
    sent = _describe_bytes(sum(int(each["bytes_sent"]) for each in machines))
    parts = [f"step {run['step']} after {describe_time(run['seconds'])}", *_local_steps(run)]
    yield f"summary: {', '.join(parts)}, {sent} exchanged"
    for line in _summarize_findings(run):
        yield f"summary: {line}"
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
            f"summary: only {len(machines & present)} of {len(machines)} machines finished "
            "together; the rest died or were cut off, and their later steps are not in this model"
        )


def describe_survivors(topology: Any, had_rank_0: bool) -> list[str]:
    """For a launcher that ends while other machines train on."""
    others = {node["info"]["node_id"] for node in topology["nodes"] if node["reachable"]}
    others &= {
        replica["node_id"]
        for replica in topology["replicas"]
        if replica["info"]["state"] == "REPLICA_STATE_ACTIVE"
    } - {topology["self"]}
    loss = ", without rank 0 and its checkpoints" * had_rank_0
    return [
        f"the job trains on with {count(len(others), 'other machine')}{loss}. To end it, run "
        "`weightmesh stop` on one of them"
    ] * bool(others)
