"""What machines learn over slow links, by the real clock. SLOW_LINK.md has the method.

A run prints one line of JSON. `report` draws slow_link.svg from the kept runs, and prints their
table. `costs` runs slow_link_costs.py. slow_link.sh adds the packages torchft and matplotlib.
"""

# This file is the command line of the benchmark that compares weightmesh with its *rivals*: one
# machine, DDP on an infinitely fast link ("ideal"), DDP, PowerSGD and torchft's DiLoCo. All train
# the same small model on rate-limited network namespaces. JOBS are the variants that use
# weightmesh. A run is *kept* if --keep stores it in slow_link.jsonl.

from __future__ import annotations

import argparse
import json
import os
import sys
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/bench/links"))
sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "client/python/examples"))
sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "client/python"))

import slow_link_costs
import slow_link_report
from machines import BUILD
from slow_link_jobs import SCENARIOS
from slow_link_rivals import Race, Settings, without_link
from slow_link_task import Workload
from slow_link_unchanged import UNCHANGED

JOBS = {**SCENARIOS, **UNCHANGED}
RIVALS = "alone", "ideal", "ddp", "powersgd", "diloco"


def measure(method: str, changes: dict[str, Any], settings: Settings) -> dict[str, Any]:
    """Runs one method, with `changes` to the default workload, and returns its figures."""
    if method in JOBS:
        workload = replace(JOBS[method].workload, **changes)
        return replace(JOBS[method], workload=workload).run(with_curve=method == "auto")
    if method in ("alone", "ideal"):
        return without_link(Workload(**changes), settings, 0 if method == "alone" else None)
    return Race(method, Workload(**changes), settings).run()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("method", choices=[*JOBS, *RIVALS, "report", "costs"])
    parser.add_argument("--keep", action="store_true", help="put the run into slow_link.jsonl")
    groups = {"workload": asdict(Workload()), "settings of a rival": asdict(Settings())}
    for title, defaults in groups.items():
        group = parser.add_argument_group(title)
        for name, default in defaults.items():
            group.add_argument("--" + name.replace("_", "-"), type=type(default))
    options = parser.parse_args()
    changes, settings = (
        {name: getattr(options, name) for name in names if getattr(options, name) is not None}
        for names in groups.values()
    )
    if settings and options.method not in RIVALS:
        parser.error("only a rival has settings")
    if options.keep and changes.keys() - {"seed"}:
        parser.error("--keep takes only the whole workload, so that all kept runs are comparable")
    os.environ["WEIGHTMESH_LIBRARY"] = str(BUILD / "lib/libweightmesh.so")
    if options.method in ("report", "costs"):
        (slow_link_costs if options.method == "costs" else slow_link_report).report()
        return
    run = {"method": options.method, "settings": settings, "seed": Workload.seed, **changes}
    run.update(measure(options.method, changes, Settings(**settings)))
    print(json.dumps({name: value for name, value in run.items() if name != "curve"}))
    if options.keep:
        slow_link_report.keep(run)


if __name__ == "__main__":
    main()
