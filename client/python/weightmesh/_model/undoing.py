"""Finds out that a script with a Mesh overwrites the syncs of a tensor from a copy of it.

The replica then learns nothing from the others about that tensor. undone_syncs.py judges the
samples. Comparing them waits for the GPU, so they are taken only in a few *watches*, each long
enough for every tensor to be synced twice. A watch goes on while a tensor is under suspicion.

Training on other data may also pull a sync back. To tell the two apart, the judge must see a step
without a sync, which gossip never has. So after a sync that seems undone, the next one is
*withheld* from the few sampled elements of that tensor.
"""

from __future__ import annotations

from typing import Mapping, NamedTuple

import torch

from .samples import Sample, Sampler
from .undone_syncs import UndoneSyncs
from .unmixed import list_names

_WATCH_STEPS_MIN = 8
# The pause between two watches doubles each time, up to this multiple of their length.
_REST_WATCHES_MAX = 16


class _Sample(NamedTuple):
    values: torch.Tensor
    owners: torch.Tensor


class Undoing:
    """In each step the Mesh calls `before_sync` and then `after_sync`."""

    def __init__(self) -> None:
        self.undone = ""  # the result: the names of such tensors
        self._tensors: Mapping[str, torch.Tensor] = {}
        self._sampler = Sampler()
        self._judge: UndoneSyncs | None = None  # during a watch
        self._before: Sample | None = None
        # Of the present watch or rest. At first the replicas are too close for a sync to stand out.
        self._steps_left = 3 * _WATCH_STEPS_MIN
        self._rest_watches = 1

    def watch(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Call it whenever the memory of the trained tensors has changed."""
        self._tensors, self._sampler, self._before = tensors, Sampler(), None

    def before_sync(self, local_steps: int) -> None:
        self._steps_left -= 1
        if self._steps_left < 0 and not (self._judge and self._judge.has_doubts()):
            self._judge = None if self._judge else UndoneSyncs(trusts_exact_returns=False)
            self._steps_left = max(3 * local_steps, _WATCH_STEPS_MIN)
            if not self._judge:
                self._steps_left *= self._rest_watches
                self._rest_watches = min(2 * self._rest_watches, _REST_WATCHES_MAX)
        if self._judge and self._tensors:
            self._before = self._take()

    def after_sync(self) -> None:
        taken, self._before = self._before, None
        if taken is None or self._judge is None:
            return
        before, after = _joined([*taken.arrays(), *self._take().arrays()]).chunk(2)
        owners = self._sampler.owners
        self._judge.on_step(_Sample(before, owners))
        withheld = self._judge.seemingly_undone() & (after != before)
        if withheld.any():
            self._sampler.put(taken, set(owners[withheld].tolist()))
            after = _joined(self._take().arrays())
        self._judge.on_sync(_Sample(before, owners), _Sample(after, owners))
        if self._judge.wants_vote():
            suspects = {int(owners[x.position]) for x in self._judge.report() if x.is_trained}
            self.undone = list_names([x for k, x in enumerate(self._tensors) if k in suspects])

    def _take(self) -> Sample:
        return self._sampler.take(list(self._tensors.values()))

    @staticmethod
    def describe(names: str, checkpoint: object) -> str:
        """The error for the user. `names` is the result of any rank."""
        return (
            f"the script overwrites {names} in each step, as from master copies, so this replica "
            f"learns nothing from the others there. Its checkpoint is in {checkpoint}. Update the "
            "parameters in place, or give Mesh master_weights. Name in `local` what each replica "
            "is to keep"
        )


def _joined(parts: list[torch.Tensor]) -> torch.Tensor:
    """Copies them to the host, with one wait for their GPU."""
    device = parts[0].device
    return torch.cat([each.to(device, torch.float64) for each in parts]).cpu().nan_to_num(0, 0, 0)
