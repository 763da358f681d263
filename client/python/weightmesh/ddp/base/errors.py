"""Ends a script that would give wrong results under `weightmesh run --ddp`.

Some things that work under torchrun cannot work when the machines have different weights between
syncs. A hook that detects one calls `refuse`. The message names the cause, the script's line and
what to change.
"""

from __future__ import annotations

import contextlib
from typing import Callable, ClassVar, NoReturn

from .call_site import CallSite

PORT_ADVICE = "port the script as client/docs/from-ddp.md shows"


class Refusal(SystemExit):
    """A SystemExit, so that an `except Exception` of the script cannot hide it."""

    has_happened: ClassVar[bool] = False  # the run then ends without its final average
    # Saves the trained model. It is set once the process has connected to its job.
    save_model: ClassVar[Callable[[], None] | None] = None


def refuse(cause: str, cure: str) -> NoReturn:
    """Saves what has been trained so far, and ends the script."""
    Refusal.has_happened = True
    if Refusal.save_model is not None:
        # Another machine may be refused first, and its end makes the agent end this script.
        with contextlib.suppress(SystemExit):
            Refusal.save_model()
    raise Refusal(f"weightmesh: --ddp cannot run this script: {cause} ({CallSite()}). {cure}")
