#!/usr/bin/env python3
"""Compares the rows of two revisions that ran in turns; run.sh --against calls this.

FOLDER holds old.1, new.1, old.2, new.2 and so on: what each revision measured in each turn, one JSON
object a line. Exit status: 0 no row is worse, 1 a row is worse by more than its noise.
"""
import argparse
import json
import pathlib
import statistics
import sys

# Smaller differences are not called worse or better, even where the figures do not vary at all.
SMALLEST_DIFFERENCE = 0.02


def read_rows(folder, side):
    """The rows of one revision by name, each a dictionary from the turn to the row."""
    rows = {}
    for path in sorted(folder.glob(f"{side}.*")):
        for line in path.read_text().splitlines():
            row = json.loads(line)
            rows.setdefault(row["name"], {})[path.suffix] = row
    return rows


def spread(ratios):
    """The least and the greatest ratio. Of 8 or more, an eighth at each end is left out as outliers."""
    ordered = sorted(ratios)
    outliers = len(ordered) // 8
    return ordered[outliers], ordered[-1 - outliers]


def ratio_of(new: float, old: float) -> float:
    """A count, as of warnings, may be 0. JSON has no infinity."""
    return new / old if old else 1 + new


def compare(name, old, new):
    """One row of the comparison.

    Each ratio is of one turn, so that a minute in which the machine is slow affects both revisions.
    """
    turns = sorted(old.keys() & new.keys())
    ratios = [ratio_of(new[turn]["figure"], old[turn]["figure"]) for turn in turns]
    low, high = spread(ratios)
    row = new[turns[0]]
    verdict = ""
    if high < 1 - SMALLEST_DIFFERENCE:
        verdict = "worse" if row["better"] == "more" else "better"
    elif low > 1 + SMALLEST_DIFFERENCE:
        verdict = "better" if row["better"] == "more" else "worse"
    return {
        "name": name,
        "what": row["what"],
        "unit": row["unit"],
        "old": statistics.median(old[turn]["figure"] for turn in turns),
        "new": statistics.median(new[turn]["figure"] for turn in turns),
        "ratio": statistics.median(ratios),
        "low": low,
        "high": high,
        "verdict": verdict,
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=pathlib.Path)
    parser.add_argument("--revision", required=True, help="what to call the old revision")
    parser.add_argument("--json", required=True, help="where the comparison goes")
    options = parser.parse_args()
    old = read_rows(options.folder, "old")
    new = read_rows(options.folder, "new")
    compared = [
        compare(name, old[name], turns)
        for name, turns in new.items()
        if name in old and old[name].keys() & turns.keys()
    ]

    print(f"\n{'row':28} {options.revision[:12]:>12} {'now':>12} {'unit':8} {'ratio':>6}  noise")
    for row in compared:
        print(
            f"{row['name']:28} {row['old']:12.4g} {row['new']:12.4g} {row['unit']:8} "
            f"{row['ratio']:6.3f}  {row['low']:.3f} to {row['high']:.3f}  {row['verdict'].upper()}"
        )
    both = {row["name"] for row in compared}
    for name in new:
        if name not in both:
            print(f"{name:28} {'-':>12} (not measured by {options.revision})")
    for name in old:
        if name not in both:
            print(f"{name:28} {'-':>25} (measured by {options.revision} only)")
    pathlib.Path(options.json).write_text(json.dumps(compared, indent=1) + "\n")
    worse = sum(row["verdict"] == "worse" for row in compared)
    print(f"\n{len(compared)} rows compared, of which {worse} are worse; {options.json}")
    return 1 if worse > 0 else 0


if __name__ == "__main__":
    sys.exit(main())
