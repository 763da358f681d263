"""The weights of a replica that consists of several processes, as with `Mesh(group=)` and DDP.

Each rank holds a full copy of the model. Only rank 0 syncs with other replicas, and it then
broadcasts the changed ranges to the other ranks, so that all copies stay equal bit for bit.

The base class presents a module's tensors to the C library, and calls `store` after each sync.
`ranks.on_first(f)` runs f on rank 0, and `ranks.on_all(f)` on all ranks. Both share the results.
"""

from __future__ import annotations

from typing import Any, Callable
from collections.abc import Sequence

import torch

from .._ranks.process_group import ProcessGroupRanks
from .._values.objects import CodeRestorer, Split
from .entries import assign
from .layout import permuted
from .module import ModuleWeights
from .rows import Row, send_packed


class GroupWeights(ModuleWeights):
    """All ranks of `group` create it together, and call `equalize` and `store` together."""

    def __init__(
        self,
        module: torch.nn.Module,
        frozen: bool,
        master_weights: Callable[[torch.Tensor], torch.Tensor | None] | None,
        local: Sequence[str],
        group: torch.distributed.ProcessGroup,
        share_moments: bool | None,
    ) -> None:
        self._ranks = ProcessGroupRanks(group)
        shares = self._ranks.on_first(lambda: share_moments)  # the arguments of rank 0 count
        super().__init__(module, frozen, master_weights, local, shares)
        # In a group, all ranks of the replica also hold the same weights.
        self.ranks = self.holders = self._ranks
        self.has_host_copies = self.ranks.on_first(lambda: self.has_host_copies)
        own = [(name, value.shape, value.dtype) for name, value in self._everything()]
        models = self.ranks.on_all(lambda: (own, self.tensors))
        if any(other != models[0] for other in models):
            raise ValueError("the ranks of the group have different models: build the same on each")

    def equalize(self, has_resumed: bool) -> None:
        """Gives all ranks the model of rank 0, which `has_resumed` if it loaded a checkpoint."""
        if has_resumed:  # a checkpoint also has extra state, and buffers that have grown
            self._ranks.broadcast([value.detach() for value in self.model.parameters()])
            rest = self.ranks.on_first(self._all_but_parameters)
            self.ranks.on_all(lambda: self._take_rest(*rest))
        values = self.model.named_buffers() if has_resumed else self._everything()
        self._ranks.broadcast([value.detach() for _, value in values])

    def store(self) -> None:
        """Writes the result of a sync back to the model, and broadcasts what it has changed."""
        super().store()
        # The caller sets this flag if the sync has changed nothing.
        was_unchanged, self.is_unchanged = self.is_unchanged, False
        if was_unchanged:
            return
        # If the sync has written only a part of the model, only rank 0 knows which.
        is_whole = self._written is None
        spans = [self._whole_span] if is_whole else self.ranks.on_first(self._written_spans)
        views = [view for row in self._rows for view in row.views(row.select(spans))]
        send_packed(views, self._ranks.broadcast, receives=self.ranks.rank > 0)

    def _is_loaded_in_place(self) -> bool:
        return False  # `store` broadcasts what the library has touched

    def _place(self, addresses: Any, places: Any, masters: list[torch.Tensor | None]) -> None:
        super()._place(addresses, places, masters)
        self._rows = []  # of the tensors, and of the optimizer's float32 copies
        for tensors in self._values, masters:
            present = {k: x.data for k, x in enumerate(tensors) if x is not None}
            views = (permuted(x, self._values[k]) for k, x in present.items())
            self._rows.append(Row(views, [self._bounds[k] for k in present]))

    def _all_but_parameters(self) -> tuple[object, dict[str, list[Any]]]:
        """The state_dict without parameters, as plain data and notes on where it had functions."""
        parameters = dict(self.model.named_parameters())
        rest = Split({k: x for k, x in self.model.state_dict().items() if k not in parameters})
        return rest.data, rest.notes

    def _take_rest(self, data: object, notes: dict[str, list[Any]]) -> None:
        """On the other ranks: loads rank 0's result of `_all_but_parameters`."""
        if self.ranks.rank > 0:
            own = dict(self.model.state_dict())
            assign(self.model, {**own, **CodeRestorer(own).join(data, notes)})

    def _everything(self) -> list[tuple[str, torch.Tensor]]:
        return [*self.model.named_parameters(), *self.model.named_buffers()]

    def _own(self) -> dict[int, int]:
        """The tensors that this process syncs: none, except on rank 0."""
        own: dict[int, int] = super()._own() if self.ranks.rank == 0 else {}
        return own
