"""Shows the demo's progress while it trains.

A terminal gets a table with one row for each replica, which is redrawn in place. Any other output,
such as a log, gets one summary line every few seconds.

Besides the round and the loss, both show the *pulls*, by which replicas fetch segments (slices) of
each other's weights. A pull has ARRIVED, was LATE, or has another outcome. The *consensus distance*
is the replicas' mean squared distance from their average.
"""

from __future__ import annotations

import os
from typing import BinaryIO
from collections.abc import Sequence

from .track import MeshTrack, ReplicaTrack

_BAR_WIDTH = 30
_COLUMNS_DEFAULT = 100
_LINE_INTERVAL_SECONDS = 2
_CLEAR_LINE = "\r\x1b[K"
_CLEAR_BELOW = "\r\x1b[J"
_TITLES = """
           newest              segments pulled                        consensus    median
replica   round     loss   ARRIVED   LATE  other redirects     MB/s   distance  round ms  state"""
# The same seven figures, as cells of the table and as a line.
_CELLS = "{:>8} {:9} {:6} {:6} {:9} {:8.2f} {:10.2e}"
_LINE = (
    "loss {}  ARRIVED {}  LATE {}  other {}  redirects {}  {:.2f} MB/s  consensus distance {:.2e}"
)


def in_words(seconds: float) -> str:
    minutes, rest = divmod(int(seconds + 0.5), 60)
    return f"{minutes} min {rest} s" if minutes else f"{rest} s"


def _left(mesh: MeshTrack, now: float) -> str:
    """The time that the run still needs, in words."""
    if mesh.round >= mesh.rounds_total:
        return "done"
    if (seconds := mesh.seconds_left(now)) is not None:
        return f"{in_words(seconds)} left"
    return "under way" if mesh.round else "starting"


def _figures(layout: str, replicas: Sequence[ReplicaTrack], distances: Sequence[float]) -> str:
    """Fills `layout` with the figures of `replicas`.

    They are the mean loss, the sums of the pulls by outcome, of the redirects and of the rates, and
    the mean of `distances`.
    """
    losses = [each.loss for each in replicas if each.loss is not None]
    arrived = sum(each.pulls.get("ARRIVED", 0) for each in replicas)
    late = sum(each.pulls.get("LATE", 0) for each in replicas)
    return layout.format(
        f"{sum(losses) / len(losses):.4f}" if losses else "-",
        arrived,
        late,
        sum(sum(each.pulls.values()) for each in replicas) - arrived - late,
        sum(each.total["redirects"] for each in replicas),
        sum(each.megabytes_per_second for each in replicas),
        sum(distances) / max(len(distances), 1),
    )


def _figures_of_all(layout: str, mesh: MeshTrack) -> str:
    """The figures of the whole run. A replica that does not train has no meaningful distance."""
    distances = [each.consensus_distance for each in mesh.replicas if each.is_counted]
    return _figures(layout, mesh.replicas, distances)


def draw_table(mesh: MeshTrack, now: float) -> list[str]:
    bar = "#" * int(mesh.round / mesh.rounds_total * _BAR_WIDTH + 0.5)
    progress = f"round {mesh.round} of {mesh.rounds_total}   {_left(mesh, now)}"
    lines = [f"[{bar:.<{_BAR_WIDTH}}] {progress}", *_TITLES.split("\n")]
    for k, replica in enumerate(mesh.replicas):
        cells = _figures(_CELLS, [replica], [replica.consensus_distance])
        lines.append(f"{k:7} {replica.round:7} {cells} {replica.round_ms:9.1f}  {replica.state}")
    return [*lines, f"{'all':>7} {'':7} {_figures_of_all(_CELLS, mesh)}"]


def draw_line(mesh: MeshTrack, now: float) -> str:
    missing = [f"replica {k} {one.state}" for k, one in enumerate(mesh.replicas) if one.is_missing]
    line = f"round {mesh.round} of {mesh.rounds_total}  {_figures_of_all(_LINE, mesh)}"
    return f"{line}  {_left(mesh, now)}{'; ' if missing else ''}{', '.join(missing)}"


class Screen:
    """Writes the progress and other lines to one stream."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._is_terminal = stream.isatty()
        self._up = ""  # moves the cursor to the top of the table
        self._line_due = 0.0

    def show(self, mesh: MeshTrack, now: float, is_last: bool = False) -> None:
        """Redraws the table, or writes a line if one is due. The last line is always written."""
        if self._is_terminal:
            columns = os.get_terminal_size(self._stream.fileno()).columns
            width = columns - 1 if columns else _COLUMNS_DEFAULT
            lines = [f"{_CLEAR_LINE}{line[:width]}\n" for line in draw_table(mesh, now)]
            self._write(self._up + "".join(lines))
            self._up = f"\x1b[{len(lines)}A"
        elif is_last or now >= self._line_due:
            self._line_due = now + _LINE_INTERVAL_SECONDS
            self.say(draw_line(mesh, now))

    def say(self, text: str) -> None:
        """Writes lines that stay. The next table comes below them."""
        self._write(f"{self._up}{_CLEAR_BELOW if self._up else ''}{text}\n")
        self._up = ""

    def _write(self, text: str) -> None:
        self._stream.write(os.fsencode(text))  # a path need not be UTF-8
        self._stream.flush()
