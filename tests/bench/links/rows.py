"""Row: one result of a Python benchmark, printed as text or JSON like those of the C++ ones."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Literal


@dataclass(frozen=True)
class Row:
    """A measured `figure` and its target. The fields are those of Row in tests/bench/report.h.

    `bar` is the limit that the figure should meet, or None. `better` says whether that is a lower
    or an upper limit. If the figure is a ratio, `against` names its baseline.
    """

    name: str
    what: str
    figure: float
    better: Literal["more", "less"]
    bar: float | None
    detail: str
    against: str = ""
    unit: str = ""

    def as_text(self) -> str:
        verdict = "" if self.bar is None else "holds" if self._holds() else "MISSED"
        figure = f"{self.figure:10.4g} {self.unit:8}"
        return f"{self.name:28} {figure} {self._bar_text():10} {verdict:7} {self.detail}"

    def as_json(self) -> str:
        return json.dumps({**asdict(self), "bar": self._bar_text() or None, "holds": self._holds()})

    def _holds(self) -> bool:
        if self.bar is None:
            return True
        return self.figure >= self.bar if self.better == "more" else self.figure <= self.bar

    def _bar_text(self) -> str:
        sign = ">=" if self.better == "more" else "<="
        return "" if self.bar is None else f"{sign} {self.bar:.4g}"
