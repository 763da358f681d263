"""Turns the errors of the launcher's processes into one message and an exit code."""

from __future__ import annotations

from typing import Callable

from ..._base.messages import report_error
from .signals import ignore_until_exit


def exit_code_of(act: Callable[[], int]) -> int:
    """Returns the exit code of act(). An error is printed, and becomes an exit code.

    The process ignores signals afterwards, so it must exit.
    """
    try:
        return act()
    except (ValueError, RuntimeError, OSError) as error:
        return report_error(error)
    finally:
        ignore_until_exit()
