"""What a script's own collectives cost under `weightmesh run --ddp`, relative to torchrun.

Both launchers run collectives_script.py on the same four machines, which are network namespaces
with rate-limited links. torchrun's gloo is not encrypted, and weightmesh is. It needs root.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from pathlib import Path
from typing import NamedTuple
from collections.abc import Iterator

ROOT = Path(__file__).resolve().parents[3]
# outputs_of gives the launchers the package in the first of these folders.
sys.path[:0] = [
    str(ROOT / x) for x in ("client/python", "client/python/examples", "tests/bench/links")
]

from job_scenarios import outputs_of  # noqa: E402
from machines import BUILD, Machines, address  # noqa: E402
from rows import Row  # noqa: E402

MACHINES = 4
SCRIPT = Path(__file__).resolve().with_name("collectives_script.py")
LAUNCHERS = {
    "torchrun": ("-m", "torch.distributed.run"),
    "weightmesh": ("-m", "weightmesh", "run", "--ddp", "--address=wire"),
}


class Setting(NamedTuple):
    name: str
    mbit: int
    megabytes: int  # of each rank's tensor
    bars: dict[str, float]  # by collective: the most time, relative to torchrun's


SETTINGS = (
    Setting(
        "collectives-100mbit", 100, 8, {"all_reduce": 1.1, "broadcast": 0.5, "all_gather": 1.05}
    ),
    Setting("collectives-1gbit", 1000, 32, {"all_reduce": 1.5, "broadcast": 1, "all_gather": 1.3}),
)
ONE_VALUE_MS_MAX = 3


def seconds_under(launcher: str, machines: Machines, megabytes: int) -> dict[str, float]:
    """Returns the time of each collective on rank 0."""
    job = f"--nnodes={MACHINES}", f"--master-addr={address(0)}", "--master-port=29500"
    commands = [
        [sys.executable, "-B", *LAUNCHERS[launcher], *job, f"--node-rank={k}", SCRIPT, megabytes]
        for k in range(MACHINES)
    ]
    seconds: dict[str, float] = json.loads(
        outputs_of(machines, commands, BUILD)[0].splitlines()[-1]
    )
    return seconds


def rows(setting: Setting) -> Iterator[Row]:
    with Machines(MACHINES, setting.mbit, queue_ms=50) as machines:
        theirs, own = (seconds_under(each, machines, setting.megabytes) for each in LAUNCHERS)
    for collective, seconds in own.items():
        name = f"{setting.name}-{collective.replace('_', '-')}"
        detail = f"{1e3 * seconds:.1f} ms; torchrun: {1e3 * theirs[collective]:.1f} ms"
        if collective == "one_value":
            what = "an all_reduce of one value"
            yield Row(name, what, 1e3 * seconds, "less", ONE_VALUE_MS_MAX, detail, unit="ms")
        else:
            what, ratio = f"{collective} of {setting.megabytes} MB", seconds / theirs[collective]
            yield Row(name, what, ratio, "less", setting.bars.get(collective), detail, "torchrun")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="rows whose name begins with this")
    parser.add_argument("--json", default=os.devnull, help="append the rows to this file")
    options = parser.parse_args()
    if os.geteuid() != 0:
        print("collectives: left out, because network namespaces need root")
        return
    os.environ.update(GLOO_SOCKET_IFNAME="wire", WEIGHTMESH_LIBRARY=f"{BUILD}/lib/libweightmesh.so")
    with open(options.json, "a") as file:
        for setting in SETTINGS:
            if not (setting.name.startswith(options.only) or options.only.startswith(setting.name)):
                continue
            for row in rows(setting):
                if row.name.startswith(options.only):
                    print(row.as_text(), flush=True)
                    print(row.as_json(), file=file)


if __name__ == "__main__":
    main()
