"""The PyTorch optimizers of a model. Their state must fit the weights that the mesh sets."""

from __future__ import annotations

import gc
import logging
import weakref
from typing import Any, Iterable

import torch

from .._state.values import local_part

_log = logging.getLogger("weightmesh")

# The steps of a replica after which it looks for optimizers, and for copies of the weights in them.
_SEARCH_STEPS = (1, 64)
_COPY_STEPS = (1, 8, 64, 512)
# This many steps show whether the trainer calls the mesh after each of several optimizers.
_TURN_STEPS = 128
# State that is known to be no copy of the weights which the optimizer writes back.
_MOMENTS = ("avg", "momentum", "sum", "acc_delta", "exp_inf", "grad", "ax")


class Optimizers:
    """The trainer does not name its optimizers, so they are found by the parameters they hold."""

    def __init__(self, module: torch.nn.Module, has_masters: bool) -> None:
        self._module = module
        self.found: list[torch.optim.Optimizer] = []
        self._of_process: list[weakref.ref[Any]] = []
        self._looks_for_copies = not has_masters
        self.are_several = False  # there are optimizers with different parameters
        self._versions: list[int] = []  # of their parameters, in the last step
        self._movers: set[int] | None = set()  # the optimizers that stepped then; None: warned

    def watch(self, step: int) -> None:
        """Call it in each step of this replica, counted from 1."""
        if step in _SEARCH_STEPS and not self.found:
            self._find()
        if step in _COPY_STEPS and self._looks_for_copies:
            self._look_for_copies()
        if self.are_several and step <= _TURN_STEPS:
            self._look_for_turns()

    def all_parameters(self) -> list[torch.Tensor]:
        """The parameters of all optimizers of the process, also of other models."""
        alive = filter(None, (reference() for reference in self._of_process))
        return [value for optimizer in alive for value in _parameters(optimizer)]

    def steps_taken(self) -> int:
        """The highest step count in the optimizers' state, or 0."""
        found = self._present()
        places = [x for each in found for x in (*_state(each).values(), *each.param_groups)]
        return max((_count(x.get("step")) for x in places if isinstance(x, dict)), default=0)

    def stepped(self) -> set[int]:
        """The ids of the parameters for which an optimizer has state."""
        return {id(key) for each in self._present() for key, state in _state(each).items() if state}

    def rate(self) -> float:
        """The first learning rate; 0 if there is none, or if to read it would wait for a GPU."""
        rates = [optimizer.param_groups[0].get("lr") for optimizer in self.found]
        usable = [r for r in rates if r is not None and not getattr(r, "is_cuda", False)]
        return max(map(float, usable), default=0.0)

    @torch.no_grad()
    def heal(self) -> None:
        """The weights were unusable, and are replaced. The optimizer must not spoil them again."""
        for optimizer in self.found:
            for parameter, state in optimizer.state.items():
                for name, value in state.items():
                    if not _is_like(value, parameter):
                        continue
                    if not _is_moment(name) and not local_part(value).isfinite().all():
                        value.copy_(parameter)
                    elif "momentum" in name or not local_part(value).isfinite().all():
                        value.zero_()

    @torch.no_grad()
    def _look_for_copies(self) -> None:
        for optimizer in self.found:
            trained = [value for value in optimizer.state if isinstance(value, torch.Tensor)]
            if not trained:
                continue
            parameter = max(trained, key=torch.numel)
            weights = local_part(parameter).float()
            for name, value in optimizer.state[parameter].items():
                if _is_moment(name) or not _is_like(value, parameter):
                    continue
                if (local_part(value).to(weights) - weights).norm() < 0.5 * weights.norm():
                    self._looks_for_copies = False
                    _log.warning(
                        "the optimizer %s keeps weights of its own (%r), which are not mixed and "
                        "undo what the mesh sets. If they are float32 copies, give Mesh "
                        "master_weights. Otherwise use an optimizer without them, or give it in "
                        "`state` and let it write its final weights before the consensus",
                        type(optimizer).__name__,
                        name,
                    )
                    return

    def _look_for_turns(self) -> None:
        before, moved_before = self._versions, self._movers
        if moved_before is None:
            return
        self._versions = [sum(value._version for value in _parameters(x)) for x in self.found]
        self._movers = {k for k, version in enumerate(before) if version != self._versions[k]}
        if moved_before and self._movers and moved_before.isdisjoint(self._movers):
            self._movers = None
            _log.warning(
                "mesh.step() follows each of several optimizers. Each call counts as a step, and "
                "changes all weights, also between a forward pass and its backward pass. Call it "
                "once, after the last optimizer"
            )

    def _present(self) -> list[torch.optim.Optimizer]:
        self._find()
        found, self.found = self.found, []  # the trainer may make more before its first step
        return found

    def _find(self) -> None:
        kinds = [torch.optim.Optimizer]
        for kind in kinds:
            kinds += kind.__subclasses__()
        # A list of all objects would break the tuples that other threads are building.
        # isinstance would wake lazy modules and proxies.
        found = [each for each in gc.get_referrers(*kinds) if type(each) in kinds]
        own = set(map(id, self._module.parameters()))
        self.found = [each for each in found if not own.isdisjoint(map(id, _parameters(each)))]
        self.are_several = len({frozenset(map(id, _parameters(x))) for x in self.found}) > 1
        self._of_process = list(map(weakref.ref, found))


def _parameters(optimizer: Any) -> Iterable[torch.Tensor]:
    return (value for group in vars(optimizer).get("param_groups", ()) for value in group["params"])


def _state(optimizer: Any) -> Any:
    return getattr(optimizer, "state", {})


def _count(value: Any) -> int:
    """An optimizer may call something else "step", such as its last update."""
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        value = local_part(value).item()
    return int(value) if isinstance(value, (int, float)) and 0 <= value < 2**46 else 0


def _is_moment(name: object) -> bool:
    return any(part in str(name) for part in _MOMENTS)


def _is_like(value: Any, parameter: Any) -> bool:
    is_float = isinstance(value, torch.Tensor) and value.is_floating_point()
    return is_float and isinstance(parameter, torch.Tensor) and value.shape == parameter.shape
