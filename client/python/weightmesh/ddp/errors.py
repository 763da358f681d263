"""Ends a script that cannot be right under `--ddp`, with its cause, its line and the cure."""

from __future__ import annotations

from typing import Callable, ClassVar, NoReturn

from .call_site import CallSite

PORT_ADVICE = "port the script as client/docs/from-ddp.md shows"


class Refusal(SystemExit):
    """It is no Exception, so that an `except Exception` of the script cannot hide it."""

    has_happened: ClassVar[bool] = False
    save_model: ClassVar[Callable[[], None] | None] = None  # the Rank sets it


def refuse(cause: str, cure: str) -> NoReturn:
    """Saves what has been trained so far, and ends the script."""
    Refusal.has_happened = True
    if Refusal.save_model is not None:
        Refusal.save_model()
    raise Refusal(f"weightmesh: --ddp cannot run this script: {cause} ({CallSite()}). {cure}")


def refuse_other_release() -> NoReturn:
    refuse("another machine has another release of weightmesh", "Install the same on all machines")
