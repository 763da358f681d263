"""Tests that the callbacks give each replica its own order of the data, for each kind of loader.

Replicas run the same script with the same seed, so they would otherwise train on the same batches.
The Lightning and transformers callbacks call `give_own_order` to prevent that. These tests call it
directly on DataLoaders, without a daemon.
"""

from __future__ import annotations

import itertools
import logging
import pickle
import unittest
from typing import Any, Callable
from collections.abc import Iterator

import meshes  # noqa: F401
import torch
from torch.utils import data

from weightmesh.integrations._data_order import give_own_order

logging.getLogger("weightmesh").addHandler(logging.NullHandler())
ITEMS = list(range(96))


class Stream(data.IterableDataset):
    def __init__(self, end: int | None = len(ITEMS)) -> None:
        self.first, self.stride, self.end = 0, 1, end

    def __iter__(self) -> Iterator[int]:
        return itertools.islice(itertools.count(), self.first, self.end, self.stride)


class Sharded(Stream):
    """Imitates an IterableDataset of Hugging Face's `datasets`, as far as weightmesh uses it."""

    n_shards = 8

    def shuffle(self, seed: int) -> Stream:
        shuffled = Stream(None)
        shuffled.first = seed
        return shuffled


def share_among_workers(number: int) -> None:
    stream = data.get_worker_info().dataset
    stream.first, stream.stride = number, 2


class OwnShuffle:
    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(len(ITEMS)).tolist())

    def __len__(self) -> int:
        return len(ITEMS)


def loader(dataset: Any = ITEMS, **arguments: Any) -> Callable[[], Any]:
    return lambda: data.DataLoader(dataset, **{"batch_size": 4, **arguments})


def sampled(make: Callable[[], Any]) -> Callable[[], Any]:
    return lambda: data.DataLoader(ITEMS, 4, sampler=make())


# Loaders whose epochs contain each item exactly once.
WHOLE_EPOCHS = {
    "shuffled": loader(shuffle=True),
    "in order": loader(),
    "without batches": loader(batch_size=None),
    "generator": lambda: data.DataLoader(
        ITEMS, 4, True, generator=torch.Generator().manual_seed(3)
    ),
    "subset": sampled(lambda: data.SubsetRandomSampler(ITEMS)),
    "weighted": sampled(lambda: data.WeightedRandomSampler([1] * 96, 96, replacement=False)),
    "distributed": sampled(lambda: data.DistributedSampler(ITEMS, 1, 0)),
    "distributed in order": sampled(lambda: data.DistributedSampler(ITEMS, 1, 0, shuffle=False)),
    "own sampler": sampled(OwnShuffle),
    "buckets": loader(batch_size=1, batch_sampler=[ITEMS[k::24] for k in range(24)]),
    "stream": lambda: data.DataLoader(Stream(), 4),
    "stream of two workers": lambda: data.DataLoader(
        Stream(), 4, num_workers=2, worker_init_fn=share_among_workers, persistent_workers=True
    ),
}


def read(
    make: Callable[[], Any], seed: int, replicas: int = 4, batches: int = 200, shuffles: bool = True
) -> list[int]:
    torch.manual_seed(0)
    made = make()
    iter(made)  # as Lightning does before the training
    give_own_order(made, seed, 0, replicas, shuffles)
    found = itertools.islice(made, batches)
    return [item for batch in found for item in torch.as_tensor(batch).flatten().tolist()]


class Order(unittest.TestCase):
    def test_each_replica_reads_all_data_in_an_order_of_its_own(self) -> None:
        for name, make in WHOLE_EPOCHS.items():
            with self.subTest(name):
                one, other, again = (read(make, seed) for seed in (1, 2, 1))
                self.assertEqual((sorted(one), sorted(other), again), (ITEMS, ITEMS, one))
                self.assertLess(len({*one[:24]} & {*other[:24]}), 18)

    def test_unasked_it_only_reseeds_a_sampler(self) -> None:
        for name in "in order", "without batches", "distributed in order":
            self.assertEqual(read(WHOLE_EPOCHS[name], 1, shuffles=False), ITEMS)
        for name in "shuffled", "generator", "subset", "weighted", "distributed":
            self.assertNotEqual(*(read(WHOLE_EPOCHS[name], k, shuffles=False) for k in (1, 2)))

    def test_no_fixed_order_changes_without_a_warning(self) -> None:
        for make in loader(), loader(Stream()), loader(Sharded()):
            with self.assertLogs("weightmesh", "WARNING"):
                read(make, 1)

    def test_endless_data_gives_replicas_different_items(self) -> None:
        for make in [
            lambda: data.DataLoader(Stream(None), 4),
            lambda: data.DataLoader(range(10**9), 4, sampler=Stream(None)),
        ]:
            one, other = read(make, 1), read(make, 2)
            self.assertLess(len({*one} & {*other}), 0.4 * len(one))

    def test_a_stream_of_many_shards_shuffles_itself(self) -> None:
        self.assertEqual(read(loader(Sharded()), 7, batches=1), [7, 8, 9, 10])

    def test_a_single_replica_keeps_a_fixed_order(self) -> None:
        for name in "in order", "stream":
            self.assertEqual(read(WHOLE_EPOCHS[name], 1, replicas=1), ITEMS)

    def test_a_stream_is_wrapped_once_and_can_go_to_a_spawned_worker(self) -> None:
        made = data.DataLoader(Stream(), 4)
        for changes in True, False:
            found = give_own_order(made, seed=1, step=0, replicas=2, shuffles=False)
            self.assertEqual(found, changes)
        self.assertEqual(list(pickle.loads(pickle.dumps(made.dataset))), list(made.dataset))


if __name__ == "__main__":
    unittest.main()
