"""Replaces methods of torch.nn.Module, to notice when a script reads or evaluates its model.

Under `weightmesh run --ddp` each machine trains its own copy of the model, and the copies differ
between background syncs. So `eval()`, `state_dict()` and the like are reported to the Rank, the
object with this process's state. It may then average the weights of all machines first.

An access is reported as Access.EVALUATION, which needs that average, or as Access.HINT, which may
need it: the Rank ignores a hint that recurs every few steps. Other modules are noted too, because
they may be *followers* of the model, such as its moving average. In each hook, `inner` is the
method that the hook replaces.
"""

from __future__ import annotations

import collections
import functools
import threading

import torch
from torch.compiler import is_compiling
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from ..base import internals
from ..base.patching import Function, around, untraced
from ..run.rank import Rank
from ..script.access_patterns import Access
from ..script.models import wrapped_modules


def install(rank: Rank) -> None:
    """Hooks `train(False)`, `state_dict`, copying, pickling and moving for all modules."""
    on_access = untraced(rank.on_access)  # torch.compile must not trace it
    on_follower_access = untraced(rank.on_follower_access)
    is_nested = False  # an outer call of a hooked method is still running

    def note(module: Module) -> None:
        if is_compiling() or rank.passes.is_internal:
            return
        # Before init_process_group the rank has no thread of its own.
        if rank.is_own_thread() or threading.current_thread() is threading.main_thread():
            rank.followers.note(module, rank.passes.step)

    def on_other_evaluation(module: Module, *inputs: object) -> None:
        if not is_compiling() and rank.run is not None:
            on_follower_access(Access.EVALUATION, lambda: rank.followers.of(module))

    rank.followers.on_found = lambda module: _register_private_hook(module, on_other_evaluation)

    @around(Module, "__setstate__")  # copy.deepcopy calls it on each new module
    def restore(inner: Function, module: Module, state: object) -> None:
        inner(module, state)
        note(module)

    @around(Module, "load_state_dict")
    def load(inner: Function, module: Module, /, *rest: object, **named: object) -> object:
        result = inner(module, *rest, **named)
        note(module)
        rank.followers.on_load(module, rank.passes.step)
        return result

    def report_and_call(
        access: Access, inner: Function, module: Module, /, *arguments: object, **named: object
    ) -> object:
        """Reports the access, and then calls the original method `inner`.

        These methods recurse into submodules, and only the outermost call is reported.
        """
        nonlocal is_nested
        if is_compiling():
            return inner(module, *arguments, **named)
        if id(module) not in rank.models.module_ids:
            note(module)
            if access == Access.EVALUATION:
                on_other_evaluation(module)
            return inner(module, *arguments, **named)
        if is_nested:
            return inner(module, *arguments, **named)
        is_nested = True
        try:
            # A script may keep single layers in eval mode while it trains. So an access to a
            # submodule is only a hint.
            on_access(access if id(module) in rank.models.root_ids else Access.HINT)
            return inner(module, *arguments, **named)
        finally:
            is_nested = False

    # Pickling and copy.deepcopy call __reduce_ex__. Methods such as `cpu` and `half` call
    # Module._apply, which is MODULE_APPLY.
    for name in "state_dict", "__reduce_ex__":
        around(Module, name)(functools.partial(report_and_call, Access.HINT))
    internals.MODULE_APPLY.around(functools.partial(report_and_call, Access.HINT))

    # `eval()` calls train(False). The average must happen here and not at the next forward pass,
    # because the script may call submodules, or methods such as `encode`, which have no hook.
    @around(Module, "train")
    def train(inner: Function, module: Module, mode: bool = True) -> object:
        if mode:
            return inner(module, mode)
        return report_and_call(Access.EVALUATION, inner, module, mode)


def watch_calls(wrapper: DistributedDataParallel, rank: Rank) -> None:
    """Reports the evaluations that call `wrapper.module` directly, and so bypass DDP's forward."""
    on_access, model_id = untraced(rank.on_access), id(wrapper)

    def before_call(module: Module, inputs: object) -> None:
        if is_compiling():
            return
        if not torch.is_grad_enabled() or rank.passes.is_evaluation(model_id, module.training):
            on_access(Access.HINT if module.training else Access.EVALUATION)

    for module in wrapped_modules(wrapper):
        _register_private_hook(module, before_call)


def _register_private_hook(module: Module, hook: Function) -> None:
    """Registers a forward pre-hook that copies and pickles of the module do not get.

    Otherwise a saved model could only be loaded where this package is installed.
    """
    if "ScriptModule" in type(module).__name__:  # TorchScript takes no Python hooks
        return
    hooks = module._forward_pre_hooks

    def reduce_to_others(protocol: int) -> tuple[object, ...]:
        """Tells pickle to rebuild `hooks` as an OrderedDict without our hook."""
        others = [item for item in hooks.items() if item[1] is not hook]
        return collections.OrderedDict, (), None, None, iter(others)

    if "__reduce_ex__" not in vars(hooks):  # otherwise the module has the hook already
        module.register_forward_pre_hook(hook)
        vars(hooks)["__reduce_ex__"] = reduce_to_others
