"""Replaces methods of torch.nn.Parameter, to notice when a script reads the values of a weight.

Under `weightmesh run --ddp` the machines have different weights between background syncs. An export
through NumPy would lack the other machines' latest training, and a pruning mask would differ by
machine. So such a read is reported as a *hint*: the machines average first, unless the line runs
every few steps, as the update of a moving average does.

Only reads between two steps count, because the model and its optimizer read the weights all the
time. torch.Tensor stays as it is, so that no other tensor gets slower.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

import torch
from torch.compiler import is_compiling
from torch.nn import Parameter
from torch.nn.utils import prune

from ..base.call_site import is_hidden
from ..base.patching import Function, around
from ..run.rank import Rank
from ..script.access_patterns import Access

# The methods with which exports and masks begin.
_READS = "detach", "clone", "cpu", "to", "float", "numpy", "tolist", "abs", "flatten"


def install(rank: Rank) -> None:
    passes = rank.passes
    reported_steps: dict[tuple[str, int], int] = {}  # by the file and the line of the caller

    def on_read(parameter: Parameter) -> None:
        """It must be quick, because a loop may call it for each parameter in each step."""
        if passes.is_internal or (run := rank.run) is None:
            return
        if run.watch.is_within_step() or id(parameter) not in run.trained_ids:
            return
        caller = sys._getframe(2)
        line = caller.f_code.co_filename, caller.f_lineno
        if reported_steps.get(line) != passes.step and not is_hidden(line[0]):
            reported_steps[line] = passes.step
            rank.on_read()

    def reporting(inner: Function) -> Function:
        def read(parameter: Parameter, /, *arguments: object, **named: object) -> object:
            if not is_compiling():
                on_read(parameter)
            return inner(parameter, *arguments, **named)

        return read

    for name in _READS:
        method = getattr(torch.Tensor, name)
        setattr(Parameter, name, functools.wraps(method)(reporting(method)))
    data: Any = torch.Tensor.data
    Parameter.data = property(reporting(data.__get__), data.__set__)  # type: ignore[assignment]

    def before_pruning(inner: Function, /, *arguments: object, **named: object) -> object:
        rank.on_access(Access.HINT)
        return inner(*arguments, **named)

    for name in "l1_unstructured", "ln_structured", "global_unstructured":
        around(prune, name)(before_pruning)
