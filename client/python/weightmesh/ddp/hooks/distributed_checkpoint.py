"""Makes one machine write a whole checkpoint of torch.distributed.checkpoint.

PyTorch assumes that all ranks have equal copies of a tensor, and divides the writing among them.
But under `weightmesh run --ddp` each machine has its own optimizer state, so Adam's two moments
could come from different machines. So `save` and `async_save` are replaced:

- The machines first average their weights (`before_save`).
- The lowest present rank writes everything. Under FSDP2 all ranks of its machine write together.
- If the script has sharded tensors across machines by itself, each rank writes its own shards.

In each hook, `inner` is the function that it replaces, and `given` has its arguments by name.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.

`rank` has the state of this process. Its `models.has_fsdp` says that the script has called
`fully_shard`. A rank is *present* unless its machine has died or left.
"""

from __future__ import annotations

import concurrent.futures
import glob
import hashlib
import os
import pickle
import sys
from types import ModuleType
from typing import Any, Callable, TypeVar
from collections.abc import Iterator, Mapping

from ..._ranks.process_group import ProcessGroupRanks
from ..base import internals
from ..base.patching import Function, around, by_name
from ..run.rank import Rank
from .group_hooks import is_cut_across_machines, spans_machines
from .save_hooks import after_save, before_save

T = TypeVar("T")
_Path = tuple[object, ...]  # the keys that lead to an entry
_Tree = Mapping[object, object]
_Entries = dict[_Path, object]


def install(rank: Rank, saver: ModuleType) -> None:
    """Hooks the functions of `saver`, which is torch.distributed.checkpoint.state_dict_saver."""
    writer = _Writer(rank)

    # The public functions all call this private one, except in older releases.
    private = internals.SAVE_STATE_DICT

    @around(saver, private.path if private.exists() else "save_state_dict")
    def save(inner: Function, *arguments: object, **named: object) -> object:
        """Chooses who writes, by the rules at the top of this file."""
        given = by_name(inner, arguments, named)
        before_save(rank, given["state_dict"])
        if not _is_across_machines(given):
            return inner(**given)
        shards = _shards_in(given["state_dict"])
        # FSDP2's shards stay within a machine. Any other shards may be spread over all of them.
        if any(map(is_cut_across_machines, shards)) or (shards and not rank.models.has_fsdp):
            # Each rank must write its own shards, and the lowest one all the rest.
            given["planner"] = given.get("planner") or saver.DefaultSavePlanner()
            given["planner"].dedup_save_to_lowest_rank = True
            return inner(**given)
        # The writer saves alone, or together with the other shards of its machine.
        group = _gloo_group_of_machine(rank) if shards else None
        given.update(no_dist=group is None, process_group=group, coordinator_rank=0)

        def write(whole: _Tree) -> object:
            """Writes the checkpoint, and records its files so that a restart can copy them."""
            result = inner(whole, **given)
            if (folder := getattr(given["storage_writer"], "path", None)) is not None:
                after_save(rank, whole, os.path.join(folder, ".metadata"))
                if shards:  # the other ranks have written files, too
                    for path in glob.glob(f"{glob.escape(str(folder))}/*"):
                        rank.files.on_write(os.path.abspath(path))
            return result

        return writer.save(given.pop("state_dict"), write, bool(shards))

    def async_save(inner: Function, *arguments: object, **named: object) -> object:
        """Saves synchronously, because collectives on another thread would have no fixed order."""
        given = by_name(inner, arguments, named)
        if not _is_across_machines(given):
            before_save(rank, given["state_dict"])
            return inner(**given)
        given.pop("async_checkpointer_type", None)
        stager = given.pop("async_stager", None)
        # The caller still gets the kind of future that it expects.
        done: concurrent.futures.Future[object] = concurrent.futures.Future()
        done.set_result(saver.save(given.pop("state_dict"), **given))
        stages_later = getattr(getattr(stager, "_config", None), "use_async_staging", False)
        return saver.AsyncSaveResponse(done, done) if stages_later else done

    if hasattr(saver, "async_save"):
        around(saver, "async_save")(async_save)


def install_in_loader(rank: Rank) -> None:
    """Makes each machine load its shards by itself, so that no load plans cross the link."""

    def load(inner: Function, *arguments: object, **named: object) -> None:
        given = by_name(inner, arguments, named)
        if _is_across_machines(given) and rank.models.has_fsdp and _shards_in(given["state_dict"]):
            given.update(process_group=_gloo_group_of_machine(rank), coordinator_rank=0)
        inner(**given)

    if internals.LOAD_STATE_DICT.exists():
        internals.LOAD_STATE_DICT.around(load)


def _is_across_machines(given: dict[str, Any]) -> bool:
    """Whether the call is a collective in a group that has ranks on several machines."""
    return not given.get("no_dist") and spans_machines(given.get("process_group"))


def _gloo_group_of_machine(rank: Rank) -> object:
    """Returns a gloo group of this machine's ranks. The first call creates it, as a collective."""
    rank.wait_for_local_ranks()
    # Our hooks ignore the collectives in this block. Both groups have this machine's ranks.
    with rank.passes.internal():
        return ProcessGroupRanks(rank.mesh_group or rank.machine_group).gloo


class _Writer:
    """Merges the entries of all ranks into one state_dict, and lets the lowest machine write it."""

    def __init__(self, rank: Rank) -> None:
        self._rank = rank
        # The entries that not all ranks have, such as a data loader's position, by rank. They are
        # kept between saves, because a resume also needs those of a rank that has died since. The
        # outer key, the hash of one common entry, tells different kinds of checkpoints apart.
        self._own_entries: dict[bytes, dict[int, _Entries]] = {}

    def save(self, tree: _Tree, write: Callable[[_Tree], object], is_sharded: bool) -> object:
        """Merges the ranks' trees and calls write(merged). All ranks get its result or its error.

        write() runs on the lowest rank, or on all ranks of its machine if the tree `is_sharded`.
        """
        agent, entries = self._rank.agent, dict(_entries(tree))
        # Only the hashes of the keys are sent, to find the entries that all ranks have.
        common = set.intersection(*self._all_gather(set(map(_hash, entries))).values())
        extra_by_rank = self._all_gather(
            {k: x for k, x in entries.items() if _hash(k) not in common and not _is_sharded(x)}
        )
        known = self._own_entries.setdefault(min(common, default=b""), {})
        known.update(extra_by_rank)
        whole = tree
        for of_rank in known.values():
            for path in of_rank.keys() - entries.keys():
                whole = _with_entry(whole, path, of_rank[path])
        writer, result = min(extra_by_rank), None  # every present rank has a key
        # The first rank of the group with which this rank would write.
        first_of_own_writers = agent.rank - agent.local_rank if is_sharded else agent.rank
        if writer == first_of_own_writers:
            # PyTorch's CheckpointException is not an Exception.
            failure = sys.modules["torch.distributed.checkpoint.api"].CheckpointException
            try:
                with self._rank.passes.internal():
                    result = write(whole)
            except (Exception, failure) as error:
                result = error
        results = self._all_gather(result if writer == agent.rank else None)
        if writer not in results:  # it has died, so the next lowest rank writes
            return self.save(tree, write, is_sharded)
        if isinstance(result := results[writer], BaseException):
            raise result
        return result

    def _all_gather(self, value: T) -> dict[int, T]:
        """Returns the values of all present ranks, by rank."""
        with self._rank.collective(self._rank.agent.world_size) as collectives:
            values = collectives.gather_present("checkpoint.save", pickle.dumps(value))
        return {rank: pickle.loads(each) for rank, each in values.items()}


def _shards_in(tree: object) -> list[object]:
    """The DTensors and ShardedTensors in a nested value."""
    if isinstance(tree, (Mapping, list, tuple)):
        values = tree.values() if isinstance(tree, Mapping) else tree
        return [shard for each in values for shard in _shards_in(each)]
    return [tree] if _is_sharded(tree) else []


def _is_sharded(value: object) -> bool:
    return hasattr(value, "placements") or hasattr(value, "local_shards")


def _hash(path: _Path) -> bytes:
    return hashlib.sha256(repr(path).encode()).digest()[:8]


def _entries(tree: _Tree, path: _Path = ()) -> Iterator[tuple[_Path, object]]:
    """Yields each leaf of nested dictionaries, with the keys that lead to it."""
    for key, value in tree.items():
        if isinstance(value, Mapping):
            yield from _entries(value, (*path, key))
        else:
            yield (*path, key), value


def _with_entry(tree: _Tree, path: _Path, value: object) -> _Tree:
    """Returns a copy of `tree` with `value` at `path`.

    The script's own dictionaries stay as they are.
    """
    if len(path) > 1:
        branch = tree.get(path[0])
        value = _with_entry(branch if isinstance(branch, Mapping) else {}, path[1:], value)
    return {**tree, path[0]: value}
