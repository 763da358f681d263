"""BatchSource: loads the micro-batch that any rank of the job would read at any point.

Under `weightmesh run --ddp` a rank may be dealt another rank's batches (dealing.py). The script's
own DataLoader yields only this rank's, so a second one loads the others, with the same dataset,
collate function and number of workers.

A batch has the number (epoch * epoch_batches + index) * world size + rank.
"""

from __future__ import annotations

import collections
import contextlib
import hashlib
import random
import sys
from typing import Any, Callable
from collections.abc import Iterable, Iterator, Mapping, Sequence

import torch
from torch.utils.data import DataLoader

Batch = Any
Rows = Sequence[int]  # the indices of one batch in the dataset
_EPOCHS_KEPT = 2  # a batch may still be owed from the last epoch


class BatchSource:
    """order(epoch, rank) returns that rank's batches, and must be equal on all machines.

    `settings` has everything else on which that order depends, such as the seed.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        order: Callable[[int, int], Iterable[Rows]],
        settings: object,
        batch_size: int,
    ) -> None:
        self._loader, self._order, self._settings = loader, order, settings
        self.batch_size = batch_size
        self._orders: dict[int, dict[int, list[Rows]]] = {}  # by epoch and rank
        self._batches: Iterator[Batch] = iter(())
        self._planned: collections.deque[int] = collections.deque()  # those that it has prefetched

    def fingerprint(self) -> str:
        """A hash that differs between machines with other data, or with another order."""
        dataset: Any = self._loader.dataset
        digest = hashlib.sha256(repr((self._settings, self.batch_size, len(dataset))).encode())
        with _fixed_random_state():  # the dataset may augment its samples
            for part in _bytes_in([dataset[0], dataset[len(dataset) - 1]]):
                digest.update(part)
        return digest.hexdigest()

    def load(self, coming: Iterator[int], epoch_batches: int, world_size: int) -> Batch:
        """Returns the first batch of `coming`. The workers prefetch the others.

        If later calls ask for just those, in that order, their own `coming` is not read further.
        """
        first = next(coming)
        if not self._planned or self._planned[0] != first:
            self._planned = planned = collections.deque([first])

            def plan() -> Iterator[Rows]:
                yield self._rows(first, epoch_batches, world_size)
                for number in coming:
                    planned.append(number)
                    yield self._rows(number, epoch_batches, world_size)

            self._batches = self._start(plan(), seed=first)
        self._planned.popleft()
        return next(self._batches)

    def close(self) -> None:
        """Ends the workers."""
        self._batches, self._planned = iter(()), collections.deque()

    def _rows(self, number: int, epoch_batches: int, world_size: int) -> Rows:
        place, rank = divmod(number, world_size)
        epoch, index = divmod(place, epoch_batches)
        self._orders = {k: x for k, x in self._orders.items() if k > epoch - _EPOCHS_KEPT}
        orders = self._orders.setdefault(epoch, {})
        if rank not in orders:
            orders[rank] = list(self._order(epoch, rank))
        return orders[rank][index]

    def _start(self, plan: Iterator[Rows], seed: int) -> Iterator[Batch]:
        shared = "collate_fn", "num_workers", "pin_memory", "worker_init_fn", "timeout"
        loader = DataLoader(
            self._loader.dataset,
            batch_sampler=plan,  # type: ignore[arg-type]
            generator=torch.Generator().manual_seed(seed),  # it leaves the script's state alone
            multiprocessing_context=self._loader.multiprocessing_context,
            **{name: getattr(self._loader, name) for name in shared},
        )
        return iter(loader)


@contextlib.contextmanager
def _fixed_random_state() -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        stack.enter_context(torch.random.fork_rng(devices=[]))
        torch.default_generator.manual_seed(0)
        stack.callback(random.setstate, random.getstate())
        random.seed(0)
        if (numpy := sys.modules.get("numpy")) is not None:
            stack.callback(numpy.random.set_state, numpy.random.get_state())
            numpy.random.seed(0)
        yield


def _bytes_in(value: Any) -> Iterator[bytes]:
    """The content of a sample. Objects of unknown types are left out."""
    if isinstance(value, torch.Tensor):
        yield repr(value.detach().flatten()[:4096].tolist()).encode()
    elif isinstance(value, (str, bytes, int, float)):
        yield ascii(value).encode()
    elif isinstance(value, (Mapping, list, tuple)):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _bytes_in(each)
    elif hasattr(value, "tobytes"):  # an array of NumPy, or an image
        yield value.tobytes()
