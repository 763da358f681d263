"""Implements Ranks (ranks.py) for a process group of torch.distributed.

Under DDP or FSDP2 several processes, the *ranks*, form one *replica*: one copy of the model, which
syncs with those on other machines. They must act together and fail together. So this class runs a
function on one rank or on all, and shares the results and the errors.

Control messages go over a gloo group with the same ranks. NCCL is unsuitable for them: it sends
objects through the current GPU and syncs it, takes no CPU tensors, and times out after ten minutes.

All ranks call `on_all`, `on_first`, `holds_on_any` and `broadcast` together. A *stop* is a script's
request to end the training early. One rank may call `request_stop` alone, and the next `on_all`
then sets `knows_of_stop` on all ranks. If all ranks request it in one step, `all_request_stop`
finds that out at once.
"""

from __future__ import annotations

import contextlib
import datetime
import io
import logging
import pickle
import secrets
import threading
import time
import weakref
from typing import Any, Callable
from collections.abc import Iterator, Sequence

import torch
import torch.distributed as dist

from .ranks import Ranks, T

# Practically no timeout, because the ranks wait for each other while one waits for other replicas.
_TIMEOUT = datetime.timedelta(days=20)
# A rank that has requested a stop waits this long to see whether all others do so, too. It is the
# delay that a script pays once if only one rank requests it.
_STOP_WAIT_SECONDS = 5.0
_POLL_SECONDS = 0.005  # short, because this wait is within a training step
# The gloo group for each of the script's groups.
_gloo_groups: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()

_thread = threading.local()  # `is_mute` is set within `only_first_logs`
# Implements `only_first_logs`. This filter must come first, or the filter that removes duplicates
# (_base/once.py) would count a muted line as printed.
logging.getLogger("weightmesh").filters.insert(0, lambda _: not getattr(_thread, "is_mute", False))


class ProcessGroupRanks(Ranks):
    """All ranks of `group` create it together. They trust each other, so messages are pickled."""

    def __init__(self, group: Any) -> None:
        if not dist.is_initialized():
            raise ValueError(
                "group is given, and torch.distributed.init_process_group was not called"
            )
        self.rank, self.count = dist.get_rank(group), dist.get_world_size(group)
        if self.rank < 0:
            raise ValueError(
                "this process is not in the group: make the Mesh on the ranks of the group"
            )
        self._group = group
        # Rank 0's number in the world.
        self._first = dist.distributed_c10d.get_global_rank(group, 0)
        if group not in _gloo_groups:
            _gloo_groups[group] = _new_gloo_group(group, self.count)
        self.gloo = _gloo_groups[group]
        self._wants_stop = False  # this rank has called request_stop
        self._has_new_request = False  # and all_request_stop has not seen that yet
        self._name = self.on_all(secrets.token_hex)[0]  # a common prefix for keys in the store

    def on_all(self, act: Callable[[], T]) -> list[T]:
        """Calls act() on each rank, and returns all results. An error on one is raised on all.

        The same message carries each rank's request for a stop.
        """
        result = error = None
        try:
            result = act()
        except BaseException as raised:  # Ctrl-C, too: the others wait
            error = raised
        answers: list[Any] = [None] * self.count
        dist.all_gather_object(answers, (result, _portable(error), self._wants_stop), self.gloo)
        results, errors, requests = zip(*answers)
        self.knows_of_stop = any(requests)
        for failure in (error, *errors):
            if failure is not None:
                raise failure
        return list(results)

    def on_first(self, act: Callable[[], T]) -> T:
        """Calls act() on rank 0, and returns its result on all ranks.

        The result is pickled without its tensors, which are then broadcast directly.
        """
        own: list[T] = []  # the result, on rank 0
        tensors: list[torch.Tensor] = []

        def describe() -> bytes:
            if self.rank > 0:
                return b""
            own.append(act())
            return _pickle_without_tensors(own[0], tensors)

        described = self.on_all(describe)[0]
        result: T = own[0] if own else _unpickle_with_empty_tensors(described, tensors)
        self.broadcast(tensors)
        return result

    def holds_on_any(self, flag: bool) -> bool:
        count = torch.tensor([int(flag)], device="cpu")
        dist.all_reduce(count, group=self.gloo)
        return bool(count)

    def request_stop(self) -> None:
        """Notes that this rank wants the training to stop. It sends nothing."""
        if not self._wants_stop:
            self._has_new_request = True
        self._wants_stop = True
        if self.count == 1:
            self.knows_of_stop = True

    def all_request_stop(self, step: int) -> bool:
        """Whether all ranks have newly called request_stop in this step.

        This cannot be a collective, because the other ranks may never call it. It counts the
        requests in the store of torch.distributed instead. The first rank to finish waiting
        publishes its result, and all ranks use that.
        """
        is_new, self._has_new_request = self._has_new_request, False
        if not is_new or self.knows_of_stop:
            return False
        store = dist.distributed_c10d._get_default_store()
        key = f"weightmesh {self._name} {step}"
        requests = store.add(key, 1)
        end = time.monotonic() + _STOP_WAIT_SECONDS
        while requests < self.count and time.monotonic() < end:
            time.sleep(_POLL_SECONDS)
            requests = store.add(key, 0)
        decision = store.compare_set(f"{key} all", "", str(requests == self.count))
        self.knows_of_stop = decision == b"True"
        return self.knows_of_stop

    @contextlib.contextmanager
    def only_first_logs(self) -> Iterator[None]:
        """Mutes the logger on this thread of all ranks but 0."""
        was_mute = getattr(_thread, "is_mute", False)
        _thread.is_mute = self.rank > 0
        try:
            yield
        finally:
            _thread.is_mute = was_mute

    def broadcast(self, tensors: Sequence[torch.Tensor]) -> None:
        """Overwrites the tensors on all ranks with those of rank 0."""
        pairs = [(value, value.contiguous()) for value in tensors if value.numel()]
        works: list[Any] = []
        for _, dense in pairs:
            group = self.gloo if dense.device.type == "cpu" else self._group
            # Send bytes, because older gloo lacks bfloat16. The view needs stride 1, which a
            # contiguous tensor of one element may lack.
            as_bytes = dense.as_strided([dense.numel()], [1]).view(torch.uint8)
            works.append(dist.broadcast(as_bytes, self._first, group, async_op=True))
        for work in works:
            work.wait()
        for value, dense in pairs:
            if dense is not value and self.rank > 0:
                value.copy_(dense)


def world_ranks(processes: int) -> Ranks:
    """The Ranks of a framework's trainer. With one process, torch.distributed may be unused."""
    return ProcessGroupRanks(dist.group.WORLD) if processes > 1 else Ranks()


def add_gloo_group(group: dist.ProcessGroup, ranks: list[int]) -> None:
    """Creates the gloo group for `group` in advance. All processes of the world must call it."""
    _gloo_groups[group] = dist.new_group(ranks, _TIMEOUT, "gloo")


def _new_gloo_group(group: dist.ProcessGroup, count: int) -> Any:
    """A gloo group with the ranks of `group`, created without the processes outside it."""
    ranks = [dist.distributed_c10d.get_global_rank(group, k) for k in range(count)]
    options: Any = {} if count == dist.get_world_size() else {"use_local_synchronization": True}
    try:
        return dist.new_group(ranks, _TIMEOUT, "gloo", **options)
    except RuntimeError as error:
        raise RuntimeError(
            f"the ranks cannot connect by gloo, which the mesh needs beside NCCL: {error}. gloo "
            "listens on the address of the host's name, which is often loopback. If all ranks "
            "live, set GLOO_SOCKET_IFNAME to the interface between their machines, such as eth0"
        ) from error


def _portable(error: BaseException | None) -> Exception | None:
    """The exception for the other ranks to raise. The original may not survive pickling."""
    if error is None:
        return None
    if not isinstance(error, Exception):
        return InterruptedError(f"another rank of the group was ended by {type(error).__name__}")
    try:
        copy: Exception = pickle.loads(pickle.dumps(error))
    except Exception:
        return RuntimeError(f"{type(error).__name__}: {error}")
    return copy


def _pickle_without_tensors(value: object, tensors: list[torch.Tensor]) -> bytes:
    """Pickles only the shapes and dtypes of tensors, and appends the tensors to `tensors`.

    Pickling their data would need several copies of it on each rank.
    """

    class Pickler(pickle.Pickler):
        def persistent_id(self, item: object) -> object:
            if type(item) is not torch.Tensor or item.layout != torch.strided or item.is_quantized:
                return None
            tensors.append(item.detach().cpu())
            return item.shape, item.dtype

    file = io.BytesIO()
    Pickler(file).dump(value)
    return file.getvalue()


def _unpickle_with_empty_tensors(data: bytes, tensors: list[torch.Tensor]) -> Any:
    """The inverse. It appends the uninitialized tensors to `tensors`, for a broadcast to fill."""

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, about: Any) -> torch.Tensor:
            shape, dtype = about
            tensors.append(torch.empty(shape, dtype=dtype, device="cpu"))
            return tensors[-1]

    return Unpickler(io.BytesIO(data)).load()
