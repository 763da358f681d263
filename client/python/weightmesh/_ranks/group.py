"""Workers that are one replica: rank 0 of their group exchanges, and the others get its weights."""
from __future__ import annotations

import datetime
import inspect
import weakref
from typing import Callable

import torch
import torch.distributed as dist

from .._state.transfer import TransferError

# The other ranks wait in a collective call while rank 0 waits for other replicas.
_TIMEOUT = datetime.timedelta(days=20)
_gloo_groups = weakref.WeakKeyDictionary()


class Group:
    """`follow` and `lead` belong together: what rank 0 has after a call, all ranks have.

    That holds bit for bit, whatever arrived from other replicas, and also if the call failed.
    """

    def __init__(self, group, weights):
        if not hasattr(weights, "everything"):
            raise TypeError("a group needs a torch.nn.Module as its model, not NumPy arrays")
        if not dist.is_initialized():
            raise ValueError("group is given, and torch.distributed.init_process_group was not called")
        self.rank = dist.get_rank(group)
        if self.rank < 0:
            raise ValueError("this process is not in the group: make the Mesh on the ranks of the group")
        self._weights = weights
        self._channels = Channels(group)
        self._broadcast = self._channels.broadcast
        self._check()

    def _check(self):
        """All ranks have the same model, or the broadcasts would mix up its tensors."""
        own = [(name, tuple(value.shape), value.dtype) for name, value in self._weights.everything()]
        all_ranks = [None] * dist.get_world_size(self._channels.for_objects)
        dist.all_gather_object(all_ranks, own, self._channels.for_objects)
        if any(other != all_ranks[0] for other in all_ranks):
            raise ValueError("the ranks of the group have different models: build the same on each")

    def lead(self, act: Callable, news: Callable):
        """Rank 0: returns act(), and gives the others its result, news() and the weights."""
        result = error = None
        try:
            result = act()
        except BaseException as raised:  # Ctrl-C, too: the others wait
            error = raised
        changed, self._weights.changed = self._weights.changed, False
        self._send((result, portable(error), news(), changed))
        if changed:
            self._broadcast(self._weights.mixed(changed))
        if error is not None:
            raise error
        return result

    def follow(self, learn: Callable):
        """The other ranks: returns what rank 0 does, after learn(its news)."""
        result, error, news, changed = self._send(None)
        learn(news)
        if changed:
            self._broadcast(self._weights.mixed(changed))
            self._weights.received()
        if error is not None:
            raise error
        return result

    def equalize(self):
        """Gives all ranks the parameters and buffers of rank 0, also those that are not mixed."""
        self._broadcast([value for _, value in self._weights.everything()])

    def _send(self, message):
        """What rank 0 gives is returned on all ranks."""
        box = [message]
        dist.broadcast_object_list(box, self._channels.source, self._channels.for_objects)
        return box[0]


class Channels:
    """The ways between the ranks of a process group. All of them make it together.

    NCCL sends objects through the current GPU, waits for that GPU, and gives up after ten minutes,
    and it takes no tensors on the CPU. So all that goes by a gloo group of the same ranks.
    """

    def __init__(self, group):
        self.source = dist.distributed_c10d.get_global_rank(group, 0)
        self._group = group
        if group not in _gloo_groups:
            _gloo_groups[group] = _new_gloo_group(group)
        self.for_objects = _gloo_groups[group]

    def broadcast(self, tensors):
        """Gives all ranks the values of rank 0."""
        whole = [value if value.is_contiguous() else value.contiguous() for value in tensors]
        works = []
        for value in whole:
            group = self.for_objects if value.device.type == "cpu" else self._group
            as_bytes = value.view(-1).view(torch.uint8)  # older gloo has no bfloat16
            works.append(dist.broadcast(as_bytes, self.source, group, async_op=True))
        for work in works:
            work.wait()
        for value, received in zip(tensors, whole):
            if received is not value:
                value.copy_(received)


def _new_gloo_group(group):
    ranks = [dist.distributed_c10d.get_global_rank(group, k) for k in range(dist.get_world_size(group))]
    if len(ranks) == dist.get_world_size():
        return dist.new_group(ranks, _TIMEOUT, "gloo")
    if "use_local_synchronization" in inspect.signature(dist.new_group).parameters:
        return dist.new_group(ranks, _TIMEOUT, "gloo", use_local_synchronization=True)
    return group  # before PyTorch 2.1 the processes outside the group would have to take part


def portable(error):
    """What the other ranks raise. An exception may hold what cannot be sent."""
    if error is None:
        return None
    for kind in (ValueError, TypeError, InterruptedError, TransferError, RuntimeError, OSError):
        if isinstance(error, kind):
            return kind(str(error))
    return InterruptedError(f"another rank of the group was ended by {type(error).__name__}")
