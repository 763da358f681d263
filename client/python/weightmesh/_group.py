"""Workers that are one replica: rank 0 of their group exchanges, and the others get its weights."""
from __future__ import annotations

import time
from typing import Callable

import torch
import torch.distributed as dist

# While rank 0 waits for other replicas, it tells its group so this often. The other ranks wait in a
# collective call, which the process group ends after some minutes of silence.
_SIGN_OF_LIFE_SECONDS = 20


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
        self._group = group
        self._weights = weights
        self._source = dist.distributed_c10d.get_global_rank(group, 0)
        self._told = float("inf")  # when the others last heard of rank 0; only while they wait
        self._check()

    def _check(self):
        """All ranks have the same model, or the broadcasts would mix up its tensors."""
        own = [(name, tuple(value.shape), value.dtype) for name, value in self._weights.everything()]
        all_ranks = [None] * dist.get_world_size(self._group)
        dist.all_gather_object(all_ranks, own, self._group)
        if any(other != all_ranks[0] for other in all_ranks):
            raise ValueError("the ranks of the group have different models: build the same on each")

    def lead(self, act: Callable, news: Callable):
        """Rank 0: returns act(), and gives the others its result, news() and the weights."""
        self._told = time.monotonic()
        result = error = None
        try:
            result = act()
        except BaseException as raised:  # Ctrl-C, too: the others wait
            error = raised
        self._told = float("inf")
        self._send((True, result, portable(error), news(), self._weights.changed))
        if self._weights.changed:
            self._weights.changed = False
            self._broadcast(self._weights.mixed())
        if error is not None:
            raise error
        return result

    def follow(self, learn: Callable):
        """The other ranks: returns what rank 0 does, after learn(its news)."""
        is_done = False
        while not is_done:
            is_done, result, error, news, has_changed = self._send(None)
        learn(news)
        if has_changed:
            self._broadcast(self._weights.mixed())
            self._weights.received()
        if error is not None:
            raise error
        return result

    def equalize(self):
        """Gives all ranks the parameters and buffers of rank 0, also those that are not mixed."""
        self._broadcast([value for _, value in self._weights.everything()])

    def show_life(self):
        """Rank 0, about once a second while it waits for other replicas."""
        if time.monotonic() - self._told >= _SIGN_OF_LIFE_SECONDS:
            self._told = time.monotonic()
            self._send((False, None, None, None, False))

    def _send(self, message):
        """What rank 0 gives is returned on all ranks."""
        box = [message]
        dist.broadcast_object_list(box, self._source, self._group)
        return box[0]

    def _broadcast(self, tensors):
        broadcast(tensors, self._group)


def broadcast(tensors, group):
    """Gives all ranks of the group the values of its rank 0."""
    source = dist.distributed_c10d.get_global_rank(group, 0)
    whole = [value if value.is_contiguous() else value.contiguous() for value in tensors]
    as_bytes = [value.view(-1).view(torch.uint8) for value in whole]  # older gloo has no bfloat16
    for work in [dist.broadcast(value, source, group, async_op=True) for value in as_bytes]:
        work.wait()
    for value, received in zip(tensors, whole):
        if received is not value:
            value.copy_(received)


def portable(error):
    """What the other ranks raise. An exception may hold what cannot be sent."""
    if error is None:
        return None
    for kind in (ValueError, TypeError, InterruptedError, RuntimeError):
        if isinstance(error, kind):
            return kind(str(error))
    return InterruptedError(f"another rank of the group was ended by {type(error).__name__}")
