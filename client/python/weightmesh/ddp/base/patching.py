"""The tools with which the hooks of `weightmesh run --ddp` replace functions of PyTorch.

`around` wraps a function, and `untraced` keeps torch.compile out of our code. `by_name` and
`supported` let one hook work with the signatures of many releases of PyTorch.
"""

from __future__ import annotations

import functools
import inspect
import sys
import types
from typing import Any, Callable
from collections.abc import Mapping

import torch

Function = Callable[..., Any]
Named = Mapping[str, object]

_signature = functools.lru_cache(None)(inspect.signature)


def untraced(function: Function) -> Function:
    """Returns a wrapper that torch.compile runs as plain Python, with all that it calls."""
    disable: Callable[[Function], Function] = vars(torch)["_disable_dynamo"]
    return disable(lambda *arguments: function(*arguments))  # `disable` takes no bound method


def around(owner: object, name: str) -> Callable[[Function], None]:
    """A decorator that replaces the function `name` of a module or class.

    The decorated function gets the replaced one as its first argument:

        @around(torch, "save")
        def save(inner, *arguments, **named):
            return inner(*arguments, **named)
    """

    def replace(outer: Function) -> None:
        inner = getattr(owner, name)

        @functools.wraps(inner)
        def wrapper(*arguments: object, **named: object) -> object:
            return outer(inner, *arguments, **named)

        setattr(owner, name, wrapper)
        if isinstance(owner, types.ModuleType):  # also patch each `from owner import name`
            for module in list(sys.modules.values()):
                if type(module) is types.ModuleType and vars(module).get(name) is inner:
                    setattr(module, name, wrapper)

    return replace


def by_name(function: Function, arguments: tuple[object, ...], named: Named) -> dict[str, Any]:
    """Returns the arguments of a call of `function` by their names, without the defaults."""
    return dict(_signature(function).bind(*arguments, **named).arguments)


def supported(function: Function, **named: object) -> dict[str, Any]:
    """Returns those arguments that are not None, and that `function` accepts."""
    known = _signature(function).parameters
    return {name: value for name, value in named.items() if value is not None and name in known}
