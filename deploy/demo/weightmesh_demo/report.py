"""The demo's final report: the document of --output json, and the same as tables for people.

It has each replica's test accuracy beside two baselines, and a matrix of who has *pulled* (fetched)
how many *segments* (slices of the model) from whom. It also counts the pulls by their outcome. A
*redirect* is a pull that went to another replica, because the first one could not serve it.

The demo calls `summarize`, adds the scores and the folder to its document, and prints that as JSON
or by `as_text`. The scores are "mean_model_accuracy", of the average of the final weights, and the
baselines "all_reduce" and "no_communication", unless those were turned off.

A replica's entry has its "accuracy" and training "seconds", which are missing if it left no result.
"daemon_killed" means that --kill has hit it, "away" that --chaos has left it out at the end, and
"alone" that its trainer ended without a daemon. "pulls" counts its pulls by outcome, and
"arrived_from" the segments from each replica.
"""

from __future__ import annotations

import shlex
from collections import Counter
from typing import Any
from collections.abc import Iterable, Iterator, Sequence

from .options import Options

Document = dict[str, Any]

_SETTINGS = "nodes", "rounds", "segments", "workers", "peers", "schedule", "wire", "mode", "pace_ms"
# The subcommands of weightmeshctl that the report suggests.
_COMMANDS = "topology", "stats", "links", "runs", "schedule --round 1 --segment 0"
# The remark beside a replica's accuracy, by the first of these keys that is true for it.
_FATES = {
    "daemon_killed": "   its daemon was killed",
    "away": "   it was away at the end",
    "alone": "   it ended alone",
}
_CHAOS = """\
Chaos (seed {seed}): killed {trainers_killed} trainers and {daemons_killed} daemons, drained \
{drains} daemons, stopped {trainers_paused} trainers and {daemons_paused} daemons
  for a moment; {joins} joins, {rejoins} rejoins, {away_at_end} away at the end"""
_ABORTS = "  UCX aborted {} daemons, as it may before 1.14 when a peer dies (openucx/ucx#8175)"


def survivors(replicas: Sequence[Document]) -> list[Document]:
    """The replicas that took part until the end, so that their models count."""
    return [each for each in replicas if not each["daemon_killed"] and not each["away"]]


def summarize(
    options: Options, replicas: Sequence[Document], chaos: dict[str, int] | None
) -> Document:
    """Builds the document, without the scores and the folder. `chaos` has the counts of its faults.

    Seeds are strings, because a JSON number has only 53 bits.
    """
    settings = {**{name: getattr(options, name) for name in _SETTINGS}, "seed": str(options.seed)}
    if options.slow:
        settings["slow"] = options.slow._asdict()
    if options.kill:
        settings["kill"] = options.kill._asdict()
    counted = survivors(replicas) or replicas  # all, if none has survived
    report = {
        "options": settings,
        "replicas": replicas,
        "mean_accuracy": sum(each.get("accuracy", 0) for each in counted) / len(counted),
        "training_seconds": max(each.get("seconds", 0) for each in replicas),
    }
    if chaos is not None:
        away = sum(each["away"] for each in replicas)
        redirects = sum(each["redirects"] for each in replicas)
        seed = str(options.chaos)
        report["chaos"] = {"seed": seed, **chaos, "away_at_end": away, "redirects": redirects}
    return report


def as_text(report: Document, options: Options) -> str:
    lines = ["", *_accuracies(report, options), "", *_matrix(report["replicas"]), ""]
    lines += _pulls(report, options)
    if "chaos" in report:
        lines.append(_CHAOS.format(**report["chaos"]))
        if aborted := report["chaos"]["daemons_aborted"]:
            lines.append(_ABORTS.format(aborted))
    lines.append(f"Logs, results and weights: {report['work_dir']}")
    if options.keep_running:
        lines.append("The daemons still run. Look at them with")
    else:
        lines.append("With --keep-running the daemons stay up, and you can look at them with")
    if remaining := survivors(report["replicas"]):
        ctl = f"{shlex.quote(options.weightmeshctl)} --daemon {remaining[0]['daemon_address']}"
        lines += [f"  {ctl} {command}" for command in _COMMANDS]
    return "\n".join(lines)


def _row(name: str, share: float | None, remark: str = "") -> str:
    """One line of the table of accuracies. `share` is from 0 to 1, or None if it is unknown."""
    return f"  {name:20} {'     -  ' if share is None else f'{100 * share:6.2f} %'}{remark}"


def _accuracies(report: Document, options: Options) -> Iterator[str]:
    yield "Test accuracy, rows 16,001-20,000 of UCI Letter"
    for k, replica in enumerate(report["replicas"]):
        remark = next((text for fate, text in _FATES.items() if replica[fate]), "")
        if options.slowness(k) > 1:  # the factor of --slow, or 1
            remark += f"   {options.slowness(k):g} times slower, {options.rounds_of(k)} rounds"
        yield _row(f"replica {k}", replica.get("accuracy"), remark)
    some_lost = 0 < len(survivors(report["replicas"])) < len(report["replicas"])
    yield _row("mean of the others" if some_lost else "mean of these", report["mean_accuracy"])
    yield _row("their mean model" if some_lost else "the mean model", report["mean_model_accuracy"])
    if "all_reduce" in report:
        remark = "   all gradients averaged in each round"
        yield _row("exact averaging", report["all_reduce"]["accuracy"], remark)
        shares = report["no_communication"]["accuracies"]
        spread = f"{100 * min(shares):.2f} to {100 * max(shares):.2f}"
        remark = f"   mean of {len(shares)}, each on its own shard ({spread})"
        yield _row("no communication", report["no_communication"]["mean_accuracy"], remark)


def _matrix(replicas: Sequence[Document]) -> Iterator[str]:
    yield "Segments that each replica (row) pulled from the others (column)"
    yield "  replica " + "".join(f"{k:8}" for k in range(len(replicas)))
    for k, replica in enumerate(replicas):
        cells = ("-" if source == k else n for source, n in enumerate(replica["arrived_from"]))
        yield f"  {k:7} " + "".join(f"{cell:>8}" for cell in cells)


def _outcomes(replicas: Iterable[Document]) -> str:
    """The pulls of these replicas by outcome, as in "ARRIVED 99 (99.00 %) LATE 1 (1.00 %)"."""
    counts: Counter[str] = sum((Counter(each["pulls"]) for each in replicas), Counter())
    total = sum(counts.values())
    shares = (f"{name} {n} ({100 * n / total:.2f} %)" for name, n in sorted(counts.items()))
    return " ".join(shares) or "none"


def _pulls(report: Document, options: Options) -> Iterator[str]:
    replicas = report["replicas"]
    yield (
        f"Pulls: {_outcomes(replicas)}; {sum(each['redirects'] for each in replicas)} redirects; "
        f"{sum(each['bytes_received'] for each in replicas) / 1e6:.1f} MB moved; "
        f"trained {report['training_seconds']:.1f} s"
    )
    if options.slow:
        slow = replicas[options.slow.trainer]
        yield f"  of the slow replica: {_outcomes([slow])}"
        yield f"  of the others: {_outcomes(each for each in replicas if each is not slow)}"
