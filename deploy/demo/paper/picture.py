"""Draws accuracy over rounds and over bytes."""
import matplotlib
import numpy
from matplotlib.figure import Figure

from methods import ALL_REDUCE, CROSSOVER, FOUR_PEERS, METHODS

# Okabe and Ito's colours, which colour-blind readers can tell apart.
_COLOURS = ("#000000", "#009e73", "#d55e00", "#0072b2", "#56b4e9", "#cc79a7", "#e69f00", "#999999")
_STRESSED = (ALL_REDUCE, CROSSOVER, FOUR_PEERS)
# The methods differ only near the top.
_POINTS_SHOWN = 7


def draw(cells, workers, file):
    """`cells` as in tables.py. Each curve is that of the first replica, averaged over the seeds."""
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    by_rounds, by_bytes = figure.subplots(1, 2, sharey=True)
    top = 0
    for method, sizes in cells.items():
        results = sizes[workers]
        if not results[0].curve:
            continue
        rounds, accuracy = numpy.mean([result.curve for result in results], axis=0).T
        top = max(top, accuracy.max())
        style = {"linewidth": 2.2} if method in _STRESSED else {"linewidth": 1.2, "linestyle": "--"}
        style["color"] = _COLOURS[list(METHODS).index(method.name) % len(_COLOURS)]
        by_rounds.plot(rounds, accuracy, **style)
        by_bytes.plot(rounds * results[0].round_bytes / 1e6, accuracy, label=method.title, **style)
    by_rounds.set(xlabel="rounds", ylabel="test accuracy, %", ylim=(top - _POINTS_SHOWN, top + 0.3))
    by_bytes.set(xlabel="MB that each replica has received")
    by_bytes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
    for axes in (by_rounds, by_bytes):
        axes.grid(alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle(f"UCI Letter, {workers} workers, mean of {len(cells[CROSSOVER][workers])} seeds")
    # Equal results give an equal file.
    with matplotlib.rc_context({"svg.hashsalt": "weightmesh"}):
        figure.savefig(file, metadata={"Date": None})
