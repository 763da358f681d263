"""Backups: brings an average back after the script has restored a backup from before it.

Under `weightmesh run --ddp`, `eval()` replaces each machine's weights by the average of all
machines. A script may copy its weights before `eval()` and restore them afterwards. Under torchrun
that changes nothing. Here it would undo the average, and lose the other machines' latest training.

So this class writes the average back, from the *global model* that the library keeps. The script
may also edit what it has restored, for example with a clamp. To keep that edit, we need our own
copy of the weights from before the average. WeightWatch detects all this from samples of the
weights, and `now` is always the present sample.
"""

from __future__ import annotations

import contextlib
import mmap
import tempfile
from typing import Callable
from collections.abc import Iterable

import torch

from ..._model.rows import Snapshot
from ..._storage.capture import NoRoom, check_room
from ..base.errors import refuse
from .replica import Replica
from .weight_sample import WeightSample
from .weight_watch import WeightWatch


class Backups:
    """Keeps this rank's weights from before each average, and repairs a restore.

    Within a machine only one rank holds each part of the global model, so the caller must broadcast
    the repaired weights to the other local ranks.
    """

    def __init__(self, watch: WeightWatch, replica: Replica, local_rank: int) -> None:
        self._watch, self._replica = watch, replica
        self._has_global_model = local_rank == 0 or replica.is_sharded
        # Returns the old weights, in the order of WeightWatch.parameters.
        self._copy: Callable[[], list[torch.Tensor]] | None = None
        # The running statistics, with their values before and after the last average.
        self._statistics: tuple[list[torch.Tensor], Snapshot, Snapshot] | None = None

    def before_average(self, statistics: Iterable[torch.Tensor]) -> None:
        """Copies these running statistics, and the weights: to host memory, or else to the disk."""
        tensors = list(statistics)
        before = Snapshot(tensors)
        self._statistics = tensors, before, before
        if self._has_global_model:
            self._copy, parameters = None, self._watch.parameters
            size = sum(each.nbytes for each in parameters)
            try:
                # Require room for two copies, as the script may be about to make its own.
                check_room(torch.empty(2 * size, dtype=torch.uint8, device="meta"))
                self._copy = Snapshot(parameters, "cpu").tensors
            except NoRoom:
                with contextlib.suppress(OSError):  # few scripts need the copy
                    self._copy = _copy_to_disk(parameters).copy

    def after_average(self) -> None:
        """Notes the averaged running statistics, which `redo_average` writes back."""
        if self._statistics is not None:
            tensors, before, _ = self._statistics
            self._statistics = tensors, before, Snapshot(tensors)

    def free(self) -> None:
        self._copy = self._statistics = None

    def redo_average(self, now: WeightSample) -> bool:
        """Writes the average back into weights that the script has restored from a backup.

        Returns whether the script had undone the last average, or a part of it.
        """
        watch = self._watch
        if (restored := watch.restored(now)) is None:
            return False
        if self._statistics is not None:
            statistics, before, after = self._statistics
            for own, old, averaged in zip(statistics, before.tensors(), after.tensors()):
                own.data.copy_(torch.where(own == old, averaged, own))
        # These parameters have exactly their values from before the average.
        outdated = restored.outdated_parameters()
        is_sparse_edit = restored.has_mostly_old_elements()
        is_old = is_sparse_edit or restored.is_near_old_weights()
        if is_old and self._copy:
            # Restored elements get the average. An element that a clamp or a mask has set keeps its
            # value. After an edit of all elements, such as a decay, the edit is added to the
            # average.
            copies = dict(zip(map(id, watch.parameters), self._copy()))
            for own, averaged in self._replica.global_values(watch.parameters):
                value, old = own.detach().cpu(), copies[id(own)]
                edited = value if is_sparse_edit else value - old + averaged
                own.data.copy_(torch.where(value == old, averaged, edited))
            return True
        # Without the copy, only the parameters that were restored exactly can be repaired.
        for own, averaged in self._replica.global_values(outdated):
            own.data.copy_(averaged)
        if is_old and restored.has_other_edits() and self._has_global_model:
            refuse(
                "it has restored and changed a backup from before the last average, and this "
                "machine has neither memory nor disk space for the copy that would repair that",
                "Take the backup after model.eval().",
            )
        return is_old or bool(outdated)


def _copy_to_disk(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Copies that a nameless file holds. It lies in the working folder, as /tmp may be memory."""
    with tempfile.TemporaryFile(dir=".") as file:
        offsets = []
        for each in tensors:
            offsets.append(file.tell())
            file.write(each.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data)
            file.write(bytes(8 - file.tell() % 8))  # aligns the next tensor
        file.flush()
        mapped = torch.frombuffer(mmap.mmap(file.fileno(), 0), dtype=torch.uint8)
    return [
        mapped[offset : offset + each.nbytes].view(each.dtype).view(each.shape)
        for each, offset in zip(tensors, offsets)
    ]
