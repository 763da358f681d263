"""Runs generated torchrun scripts under real DDP and under `weightmesh run --ddp`.

It prints one line for each script that fails. WEIGHTMESH_BUILD names the build to use.
"""

# Each seed generates one script from common training patterns. The patterns determine whether the
# job must match DDP, be refused, or stop after saving its model. A *fault* is a departure from
# that. Without seeds, this runs CI's small set of scripts that covers every pattern.

import argparse
import collections
import pathlib
import sys

from .generator import covering_scripts, generate
from .runner import CHECKOUT, FIRST_SEED, PATIENCE_SECONDS, Runner


def seed_range(text):
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def parse_options():
    parser = argparse.ArgumentParser("python -m ddp.differential", description=__doc__)
    add = parser.add_argument
    add(
        "seeds",
        nargs="*",
        type=seed_range,
        help="such as 7 or 1-300; sharded from 100000 on [those of CI]",
    )
    add("-j", "--jobs", type=int, default=2, help="how many scripts run at a time [2]")
    add("--checkout", type=pathlib.Path, default=CHECKOUT, help="test its Python package")
    add("--keep", type=pathlib.Path, help="the folder for failed scripts [BUILD/differential]")
    add("--timeout", type=float, default=PATIENCE_SECONDS, help="seconds without progress [120]")
    add("--reference-only", action="store_true", help="check the scripts only under real DDP")
    add("--print", action="store_true", help="print the scripts instead of running them")
    return parser.parse_args()


def main():
    options = parse_options()
    seeds = sorted(set().union(*options.seeds))
    scripts = list(map(generate, seeds)) if options.seeds else covering_scripts(FIRST_SEED)
    if options.print:
        print(*(each.source() for each in scripts), sep="\n")
        return 0
    failures, kinds = 0, collections.Counter()
    with Runner(options.checkout.resolve(), options.keep, options.timeout) as runner:
        for script, faults in runner.run_all(scripts, options.jobs, options.reference_only):
            if faults:
                failures += 1
                kinds.update(faults.keys())
                text = " | ".join(f"{kind}: {why[:250]}" for kind, why in faults.items())
                print(f"seed {script.seed}: {text}", flush=True)
    print(f"{failures} of {len(scripts)} scripts have failed.")
    if failures:
        counts = ", ".join(f"{kind} {count}" for kind, count in kinds.most_common())
        print(f"Scripts by kind of fault: {counts}. They are kept in {runner.keep}.")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
