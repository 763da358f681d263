"""Models: the modules that a script has made data-parallel, and their optimizers.

Under `weightmesh run --ddp` the hooks in PyTorch register them here as the script creates them. The
rest of the package asks this registry which tensors to sync between machines.

A *wrapper* is a DistributedDataParallel (DDP) object, or an InPlaceWrapper, which stands in for one
under FSDP2. A script may have several, as a GAN does. They are all synced together as one model, by
one Mesh. A *run* is the time during which that Mesh lives.

`add` and `add_optimizer` may come at any time. `begin_run` comes at the first step after the set of
wrappers has changed. The *trained* parameters are fixed when their wrapper is added.
"""

from __future__ import annotations

import contextlib
import gc
import weakref
from collections.abc import Container, Iterable, Iterator

import torch
from torch.optim import Optimizer

from ..._values.encoding import is_plain_tensor
from ..._values.values import local_part
from .in_place import InPlaceWrapper, Wrapper

# The buffers of normalization layers. The Mesh syncs these itself, unlike other buffers.
_STATISTICS = "running_mean", "running_var", "num_batches_tracked"


def parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    return [x for group in vars(optimizer).get("param_groups", ()) for x in group["params"]]


def ignored_names(module: torch.nn.Module) -> Container[str]:
    """The parameters and buffers that the script has told DDP to leave alone."""
    return getattr(module, "_ddp_params_and_buffers_to_ignore", ())


def _buffers_of(wrapper: Wrapper, are_broadcast: bool) -> dict[str, torch.Tensor]:
    """The buffers that DDP broadcasts from rank 0, or else the others. Statistics are left out."""
    ignored = ignored_names(wrapper.module)
    return {
        name: buffer
        for name, buffer in wrapper.module.named_buffers()
        if name.rpartition(".")[2] not in _STATISTICS and is_plain_tensor(buffer)
        if are_broadcast == bool(wrapper.broadcast_buffers and name not in ignored)
    }


class Models:
    """The registry. It holds only weak references, so the script can free a model.

    All lists have the same order on all ranks.
    """

    def __init__(self) -> None:
        # Each wrapper, with the ids of the parameters whose gradients it averages.
        self._wrappers: list[tuple[weakref.ref[Wrapper], set[int]]] = []
        self._optimizers: list[weakref.ref[Optimizer]] = []
        self.optimizer_count = 0  # of all optimizers that the script has ever made
        # The inner optimizers of ZeroRedundancyOptimizer, each of which has one shard.
        self.optimizer_shards: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self.has_fsdp = False  # the script has called fully_shard
        self.is_sharded = False  # the present run trains DTensors
        self.module_ids: set[int] = set()  # of all wrappers and submodules in training
        self.root_ids: set[int] = set()  # of the wrappers, and the modules that they wrap

    def __len__(self) -> int:
        return len(self._wrappers)

    def __contains__(self, wrapper: object) -> bool:
        return any(each() is wrapper for each, _ in self._wrappers)

    def add(self, wrapper: Wrapper) -> None:
        named, ignored = wrapper.module.named_parameters(), ignored_names(wrapper.module)
        trained = {id(each) for name, each in named if each.requires_grad and name not in ignored}
        # DDP's `parameters` has them all, but an InPlaceWrapper lists only the averaged ones.
        trained &= set(map(id, wrapper.parameters()))
        self._wrappers.append((weakref.ref(wrapper), trained))

    def add_optimizer(self, optimizer: Optimizer) -> None:
        self._optimizers = [x for x in self._optimizers if x() not in (None, optimizer)]
        self._optimizers.append(weakref.ref(optimizer))
        self.optimizer_count += 1

    def in_place(self) -> list[InPlaceWrapper]:
        return [each for each in self.wrappers() if isinstance(each, InPlaceWrapper)]

    def forget_in_place(self) -> None:
        """Drops the InPlaceWrappers. Call it when their DTensors' process groups are destroyed."""
        self._wrappers = [
            (reference, trained)
            for reference, trained in self._wrappers
            if not isinstance(reference(), InPlaceWrapper)
        ]

    def are_joinable(self) -> bool:
        """Whether a machine can join while the others are training.

        It would get the optimizer state of one rank, which is incomplete under ZeRO and FSDP2.
        """
        return not (self.optimizer_shards or self.in_place())

    def wrappers(self) -> list[Wrapper]:
        return [wrapper for each, _ in self._wrappers if (wrapper := each()) is not None]

    def begin_run(self) -> list[torch.nn.Module]:
        """Forgets the freed wrappers, and returns the distinct modules that the run trains."""
        if len(self._wrappers) > 1:
            gc.collect()  # otherwise the ranks may free an old model at different times
        self._wrappers = [each for each in self._wrappers if each[0]() is not None]
        wrappers = self.wrappers()
        # local_part(x) is this rank's shard of a DTensor, and x itself for any other tensor.
        self.is_sharded = any(local_part(each) is not each for each in self.trained())
        self.module_ids = {id(part) for each in wrappers for part in each.modules()}
        self.root_ids = {id(root) for each in wrappers for root in (each, *wrapped_modules(each))}
        return list({id(each.module): each.module for each in wrappers}.values())

    def trained(self) -> list[torch.Tensor]:
        """The parameters whose gradients the wrappers average."""
        ids = {key for _, trained in self._wrappers for key in trained}
        return [x for each in self.wrappers() for x in each.parameters() if id(x) in ids]

    def broadcast_buffers(self, only: Container[int] | None = None) -> dict[str, torch.Tensor]:
        """Returns the buffers that DDP takes from rank 0. `only` has the ids of the wrappers."""
        return {
            f"{k}.{name}": buffer.detach()
            for k, wrapper in enumerate(self.wrappers())
            if only is None or id(wrapper) in only
            for name, buffer in _buffers_of(wrapper, are_broadcast=True).items()
        }

    def statistics(self) -> dict[str, torch.Tensor]:
        """The running statistics of all normalization layers."""
        return {
            f"{k}.{name}": buffer.detach()
            for k, wrapper in enumerate(self.wrappers())
            for name, buffer in wrapper.module.named_buffers()
            if name.rpartition(".")[2] in _STATISTICS
        }

    def rank_local_tensors(self) -> Iterator[torch.Tensor]:
        """The parameters and buffers that are each rank's own under DDP."""
        common = {id(x) for wrapper in self.wrappers() for x in wrapper.parameters()}
        for wrapper in self.wrappers():
            yield from _buffers_of(wrapper, are_broadcast=False).values()
            ignored = ignored_names(wrapper.module)
            for name, each in wrapper.module.named_parameters():
                if name in ignored or id(each) not in common:
                    yield each

    def is_trained_by(self, optimizer: Optimizer) -> bool:
        """It usually looks at only one parameter, because each update asks twice."""
        for group in vars(optimizer).get("param_groups", ()):
            for _, trained in self._wrappers:
                if not trained.isdisjoint(map(id, group["params"])):
                    return True
        return False

    def all_optimizers(self) -> list[Optimizer]:
        return [optimizer for each in self._optimizers if (optimizer := each()) is not None]

    def optimizers(self) -> list[Optimizer]:
        """The optimizers that update some parameter of the wrappers."""
        return list(filter(self.is_trained_by, self.all_optimizers()))

    def has_third_party_optimizer(self) -> bool:
        """Whether the script has an optimizer whose class is not a part of PyTorch."""
        return any(not type(x).__module__.startswith("torch.") for x in self.all_optimizers())

    @contextlib.contextmanager
    def unfrozen(self) -> Iterator[None]:
        """Makes all trained parameters require gradients briefly, so that the Mesh includes them.

        A GAN may freeze each model while it trains the other.
        """
        frozen = [each for each in self.trained() if not each.requires_grad]
        for each in frozen:
            each.requires_grad_()
        try:
            yield
        finally:
            for each in frozen:
                each.requires_grad_(False)


def wrapped_modules(wrapper: Wrapper) -> list[torch.nn.Module]:
    """The wrapper's module, and the original one if that is compiled."""
    original = getattr(wrapper.module, "_orig_mod", None)
    return [wrapper.module] if original is None else [wrapper.module, original]


def share_memory(tensors: Iterable[torch.Tensor], others: Iterable[torch.Tensor]) -> bool:
    """Whether any of `tensors` has the same storage as any of `others`."""
    # A parameter that does not fit into a storage is not in it. So a small collective of a large
    # model need not look at each parameter's address.
    own = [x for x in map(local_part, tensors) if is_plain_tensor(x)]
    room = max((x.untyped_storage().nbytes() for x in own), default=0)
    others = [x for x in others if type(x) is not torch.nn.Parameter or x.numel() <= room]
    return not _storages(own).isdisjoint(_storages(others))


def _storages(tensors: Iterable[torch.Tensor]) -> set[int]:
    """The start address of each tensor's storage. A DTensor counts with its local shard."""
    # A plain tensor is dense and has memory of its own, so its address is meaningful.
    plain = (
        x for x in map(local_part, tensors) if type(x) is torch.nn.Parameter or is_plain_tensor(x)
    )
    return {x.data_ptr() - int(x.storage_offset()) * x.element_size() for x in plain if x.numel()}
