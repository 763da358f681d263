"""Replaces functions of PyTorch, and keeps torch.compile out of the replacements."""

from __future__ import annotations

import functools
import sys
from typing import Any, Callable

import torch

Function = Callable[..., Any]

is_compiling: Callable[[], bool] = getattr(
    getattr(torch, "compiler", None), "is_compiling", None
) or getattr(torch._utils, "is_compiling", bool)


def untraced(function: Function) -> Function:
    """torch.compile runs it and all that it calls as plain Python."""
    disable: Callable[[Function], Function] = getattr(torch, "_disable_dynamo", lambda same: same)
    return disable(lambda *arguments: function(*arguments))  # it takes no bound method


def around(owner: Any, name: str) -> Callable[[Function], None]:
    """A decorator. Its function gets the replaced one as its first argument."""

    def replace(outer: Function) -> None:
        inner = getattr(owner, name)

        @functools.wraps(inner)
        def wrapper(*arguments: Any, **named: Any) -> Any:
            return outer(inner, *arguments, **named)

        setattr(owner, name, wrapper)
        home = sys.modules.get(getattr(inner, "__module__", ""))
        if getattr(home, name, None) is inner:
            setattr(home, name, wrapper)

    return replace
