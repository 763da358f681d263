"""The results as Markdown tables, which also read well in a terminal.

`cells` is {method: {workers: [the Result of each seed]}}.
"""
import statistics

import scipy.stats

from methods import CROSSOVER, WORKERS


def paired_difference(ours, theirs):
    """The mean of ours[k] - theirs[k], and half the width of its 95 % interval (Student's t)."""
    differences = [one - other for one, other in zip(ours, theirs, strict=True)]
    quantile = scipy.stats.t.ppf(0.975, len(differences) - 1)
    return statistics.fmean(differences), quantile * scipy.stats.sem(differences)


def accuracies(cells):
    def cell(method, workers):
        mean = statistics.fmean(result.accuracy for result in cells[method][workers])
        paper = f" ({method.paper[WORKERS.index(workers)]:.2f})" if method.paper else ""
        return f"{mean:.2f}{paper}"

    sizes = list(cells[CROSSOVER])
    rows = [["workers", *map(str, sizes), f"kB a round at {sizes[-1]}"]]
    for method in cells:
        kilobytes = cells[method][sizes[-1]][0].round_bytes / 1000
        rows.append([method.title, *(cell(method, workers) for workers in sizes), f"{kilobytes:.0f}"])
    return _layout(rows)


def differences(cells):
    def cell(method, workers):
        pair = ([result.accuracy for result in cells[one][workers]] for one in (method, CROSSOVER))
        mean, margin = paired_difference(*pair)
        return f"{mean:+.2f} ± {margin:.2f}{' *' if abs(mean) > margin else ''}"

    sizes = list(cells[CROSSOVER])
    rows = [["workers", *map(str, sizes)]]
    for method in cells:
        if method != CROSSOVER:
            rows.append([method.title, *(cell(method, workers) for workers in sizes)])
    return _layout(rows)


def _layout(rows):
    widths = [max(map(len, column)) for column in zip(*rows)]
    rows = [rows[0], ["-" * width for width in widths], *rows[1:]]
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)
