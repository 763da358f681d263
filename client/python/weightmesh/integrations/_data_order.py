"""Makes each replica's DataLoader yield different batches.

*Replicas* are the Trainers, on several machines, that train one model together. All run the same
script with the same seed, so they would otherwise train on identical data. The callbacks for
Lightning and transformers therefore change the loader, in the first of these ways that applies:

1. Its sampler has a seed: the replica's own seed is added to it.
2. Its sampler has none: the batches are shuffled, if the user has allowed that.
3. It streams a Hugging Face dataset with enough shards: that dataset is shuffled.
4. It streams anything else: the stream is read in several passes, each with a random share.
"""

from __future__ import annotations

import logging
import random
from typing import Any
from collections.abc import Iterator

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, IterDataPipe

_log = logging.getLogger("weightmesh")

# A stream is read once per replica in each epoch, but at most this often, because each pass costs
# the time to read all of it.
_PASSES_MAX = 8
_SEED_END = 2**62  # keeps seeds within 64 bits


def give_own_order(loader: Any, seed: int, step: int, replicas: int, shuffles: bool) -> bool:
    """Changes `loader` in place, and returns whether it did. All ranks pass the same numbers.

    `seed` is the replica's own, and `step` is the run's present step. A sampler without a seed may
    be a curriculum, so it is shuffled only if `shuffles` is True. Two kinds of loader stay as they
    are: one that is no DataLoader, and one that saves its position and has no seed. The library
    warns if the replicas then read the same batches.
    """
    loader = getattr(loader, "base_dataloader", loader)  # accelerate's wrapper
    if not isinstance(loader, DataLoader):
        return False
    # The loader's attribute that determines the order of the data.
    if isinstance(loader.dataset, IterableDataset):
        name = "dataset"
    elif loader.batch_sampler is None:
        name = "sampler"
    else:
        name = "batch_sampler"
    source = getattr(loader, name)
    passes = min(max(replicas, 2), _PASSES_MAX)
    is_reseeded = name != "dataset" and _reseed(source, seed, step)
    if not is_reseeded:
        # A loader with a state_dict saves its position, and a _Reordered is already changed.
        is_fixed = hasattr(loader, "state_dict") or isinstance(source, (_Reordered, IterDataPipe))
        # With one replica no other order is needed.
        if replicas == 1 or is_fixed or (name != "dataset" and not shuffles):
            return False
        if name != "dataset":
            source = _Shuffled(source, seed + step, passes)
            _warn_of_shuffle("the batches of its sampler")
        elif getattr(source, "n_shards", 0) >= passes and hasattr(source, "shuffle"):
            source = source.shuffle(seed=seed + step)  # a Hugging Face dataset
            _warn_of_shuffle("its stream of data")
        else:
            source = _Reordered(source, seed + step, passes)
            _log.warning(
                "so that the replicas get different batches, each reads its stream of data %d "
                "times in an epoch, and takes another share each time. If their streams differ "
                "already, or can be read only once, give MeshCallback own_order=False",
                passes,
            )
        vars(loader)[name] = source  # DataLoader refuses a plain assignment
    vars(loader)["_iterator"] = None  # persistent workers have the old order
    return True


def _warn_of_shuffle(what: str) -> None:
    _log.warning(
        "so that the replicas get different batches, each shuffles %s. If the order matters, give "
        "MeshCallback own_order=False",
        what,
    )


def _reseed(sampler: Any, seed: int, step: int) -> bool:
    """Adds `seed` to the seed of this or an inner sampler. False: none has a known seed."""
    while sampler is not None and not isinstance(sampler, _Reordered):
        # A sampler that does not shuffle ignores its seed.
        if getattr(sampler, "shuffle", True):
            if isinstance(getattr(sampler, "initial_seed", None), int):  # accelerate's
                sampler.initial_seed = (sampler.initial_seed + seed) % _SEED_END
                return True
            if type(sampler).__iter__ is DistributedSampler.__iter__:
                sampler.seed += seed
                return True
            # None means the global generator, so a sampler without the attribute gets a string.
            generator = getattr(sampler, "generator", "none of PyTorch")
            if generator is None or isinstance(generator, torch.Generator):
                old = torch.initial_seed() if generator is None else generator.initial_seed()
                sampler.generator = generator or torch.Generator()
                sampler.generator.manual_seed((old + seed + step) % _SEED_END)
                return True
        inner = getattr(sampler, "batch_sampler", None)
        sampler = getattr(sampler, "sampler", None) if inner is None else inner
    return False


class _Reordered(IterableDataset):  # type: ignore[type-arg]
    """Reads a stream several times, and yields each item in one randomly chosen pass.

    Unlike a shuffle buffer, this gives replicas different items of an endless stream. All other
    attributes are forwarded to the stream, because a worker_init_fn may set some.
    """

    def __init__(self, source: Any, seed: int, passes: int) -> None:
        # Not by assignment, because __setattr__ forwards to the stream.
        vars(self).update(_source=source, _random=random.Random(seed), _passes=passes)

    def __iter__(self) -> Iterator[object]:
        seed = self._random.random()
        for number in range(self._passes):
            draws = random.Random(seed)  # the same in each pass, so each item gets exactly one
            yield from (item for item in self._source if draws.randrange(self._passes) == number)

    def __len__(self) -> int:
        return len(self._source)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "_source":  # unpickling queries an empty object
            raise AttributeError(name)
        return getattr(self._source, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._source, name, value)


class _Shuffled(_Reordered):
    """The batches of a sampler in random order. Each batch keeps its content."""

    def __iter__(self) -> Iterator[object]:
        try:
            len(self._source)
        except TypeError:  # it may be endless
            return super().__iter__()
        batches = list(self._source)
        self._random.shuffle(batches)
        return iter(batches)
