"""Replaces functions of FSDP2 and DTensor, from a script's first `fully_shard` on.

Under `weightmesh run --ddp` each machine trains a whole model, and the machines sync their weights
in the background. For a sharded model these hooks do three things:

- They keep the shards and the gradients within each machine, by replacing the DeviceMesh.
- They report models and forward passes to the Rank, the object with this process's state.
- They ask for an *average* of the machines' weights before the script gathers them for a save.

An average needs all ranks. So before a collective on NCCL the local ranks wait for each other in
`wait_for_local_ranks`, where they can still be interrupted. In each hook, `inner` is the function
that it replaces. The names in `internals` stand for private functions of PyTorch.

`rank.is_in_script()` is true in the script's own flow: on its main thread, and outside a backward
pass, an FSDP2 forward pass and weightmesh's own work. `rank.passes.open` has the forward passes
that await their backward pass, by the id of their model's wrapper.

The hooks run in this order: `fully_shard` and those of `_hook_setup` while the model is built,
those of `_hook_passes` in each forward pass, and those of `_hook_gathers` between passes.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import weakref
from typing import Any
from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch.compiler import is_compiling
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.nn import Module

from ..._model.sharded_module import sharded_parts
from ..base import internals
from ..base.errors import refuse
from ..base.patching import Function, around, untraced
from ..run import step_events
from ..run.rank import Rank
from ..script.access_patterns import Access
from ..script.in_place import InPlaceWrapper
from ..script.models import parameters_of, share_memory
from .device_meshes import DeviceMeshes
from .group_hooks import spans_machines

# What DTensor calls. Each release of PyTorch lacks some of them.
_FUNCTIONAL_COLLECTIVES = (
    *("all_reduce", "broadcast", "all_to_all_single", "all_gather_single", "all_gather_tensor"),
    *("reduce_scatter_single", "reduce_scatter_tensor"),
)


@dataclasses.dataclass
class _Unit:
    """What is known of a module that was given to `fully_shard`."""

    shrink_factor: int = 1  # the script's mesh has this many times the ranks of the one in use
    syncs_gradients: bool = True  # as set by set_requires_gradient_sync
    # These are set for the module with which the passes of a model begin.
    wrapper: InPlaceWrapper | None = None  # represents the model, as DDP's wrapper would
    frozen: Sequence[torch.Tensor] = ()  # shards that are not synced, but may be trained later


def _unit(module: Module) -> _Unit:
    """Returns the module's _Unit. It is stored in the module, so that a deleted model is freed."""
    unit: _Unit = vars(module).setdefault("_weightmesh_unit", _Unit())
    return unit


def _shards_of(module: Module) -> list[torch.Tensor]:
    """Returns the module's sharded parameters, after freeing any gathered copies of them."""
    for part in sharded_parts(module):
        part.reshard()
    return [each for each in module.parameters() if isinstance(each, DTensor)]


class FsdpHooks:
    """Creating this object installs the hooks. There is one for each process."""

    def __init__(self, rank: Rank) -> None:
        self._rank, self._meshes = rank, DeviceMeshes(rank)
        # Each sharded module, with the default process group under which it was made. The script
        # may have destroyed that group since.
        self._modules: weakref.WeakKeyDictionary[Module, object] = weakref.WeakKeyDictionary()
        # The number of the script's optimizers when `_find_trained_models` last ran. A new
        # optimizer, or the value -1, makes the next training pass run it again.
        self._optimizer_count_at_search = -1
        self._has_shards_on_other_ranks = False  # a forward pass then gathers within the machine
        self._outermost: Module | None = None  # of the modules that are in a forward pass
        rank.models.has_fsdp = True
        self._hook_setup()
        self._hook_passes()
        self._hook_gathers()

    def fully_shard(self, inner: Function, module: Module | list[Module], **named: Any) -> object:
        """Calls PyTorch's `fully_shard`, which is `inner`, with this machine's part of the mesh."""
        mesh = named.pop("mesh", None) or internals.FSDP_DEFAULT_MESH.get()()
        modules = [module] if isinstance(module, Module) else module
        if (dims := named.get("dp_mesh_dims")) is None:
            own = self._meshes.shrink(mesh)
        else:
            # With `dp_mesh_dims` the mesh must keep all its ranks, so it is split instead.
            tensors = (x for each in modules for x in each.parameters() if isinstance(x, DTensor))
            is_in_use = any(each.device_mesh is mesh for each in tensors)
            if is_in_use:  # parameters already lie on this mesh, so it must stay
                own = mesh
            else:
                own, named["dp_mesh_dims"] = self._meshes.as_hsdp(mesh, dims)
        # An int here, unlike a bool, is a count of ranks. It cannot exceed that of the new mesh.
        size = named.get("reshard_after_forward")
        if type(size) is int and size > own.size():
            named["reshard_after_forward"] = True
        for each in modules:
            _unit(each).shrink_factor = mesh.size() // own.size()
        return inner(module, mesh=own, **named)

    def _hook_setup(self) -> None:
        """Follows the creation of sharded modules, and keeps their gradients within the machine."""
        after_forward = untraced(self._after_forward)

        @internals.FSDP_INIT.around
        def init(
            inner: Function,
            state: object,
            modules: Sequence[Module],
            *rest: object,
            **named: object,
        ) -> None:
            inner(state, modules, *rest, **named)
            self._modules.update(dict.fromkeys(modules, dist.group.WORLD))
            # Makes the next forward pass search for trained models.
            self._optimizer_count_at_search = -1
            # FSDP's own hook misses an exception, and a call of one module of a list.
            for each in modules:
                each.register_forward_hook(after_forward, always_call=True)

        @internals.FSDP_FIND_SHARDS.around
        def find_shards(inner: Function, info: Any) -> None:
            inner(info)
            self._meshes.check_shards(info.shard_process_group)
            self._has_shards_on_other_ranks |= info.shard_process_group.size() > 1

        @internals.FSDP_FIND_REPLICAS.around
        def find_replicas(inner: Function, info: Any) -> None:
            inner(info)
            info.replicate_process_group = self._meshes.local_replicas(info.replicate_process_group)

        names = "set_gradient_divide_factor", "set_reduce_scatter_divide_factor"  # new and old

        @around(FSDPModule, next(each for each in names if hasattr(FSDPModule, each)))
        def set_factor(
            inner: Function, module: Module, factor: float | None, **named: object
        ) -> None:
            """Gradients are summed over fewer ranks, so their divisor must shrink likewise."""
            inner(module, factor and factor / _unit(module).shrink_factor, **named)

        @around(FSDPModule, "set_requires_gradient_sync")
        def set_sync(
            inner: Function, module: Module, requires_gradient_sync: bool, **named: object
        ) -> None:
            inner(module, requires_gradient_sync, **named)
            _unit(module).syncs_gradients = requires_gradient_sync
            # Unlike no_sync of DDP, this may come between the forward and the backward pass.
            model, forwards = id(_unit(module).wrapper), self._rank.passes.open
            if model in forwards:
                forwards[model] = forwards[model]._replace(syncs_gradients=requires_gradient_sync)

    def _hook_passes(self) -> None:
        """Reports the outermost forward pass.

        The pass is marked as uninterruptible: it holds gathered weights, so no average may fall in
        it.
        """
        rank, passes = self._rank, self._rank.passes

        @internals.FSDP_PRE_FORWARD.around
        def pre_forward(inner: Function, state: object, module: Module, *rest: object) -> object:
            if rank.is_in_script():
                self._before_forward(module)
                self._outermost = module
                passes.is_uninterruptible = True
            return inner(state, module, *rest)

        @internals.FSDP_POST_FORWARD.around
        def post_forward(inner: Function, state: object, module: Module, *rest: object) -> object:
            output = inner(state, module, *rest)
            self._after_forward(module, (), output)
            return output

        for each in internals.FSDP_PRE_FORWARD, internals.FSDP_POST_FORWARD:
            each.set(torch.compiler.disable(each.get()))

    def _before_forward(self, module: Module) -> None:
        """Looks for newly trained models if necessary, and reports the pass to the Rank."""
        rank, unit = self._rank, _unit(module)
        if torch.is_grad_enabled():
            # An unfrozen parameter or a new optimizer may mean that more parameters are trained.
            has_thawed = any(each.requires_grad for each in unit.frozen)
            if has_thawed or self._optimizer_count_at_search != rank.models.optimizer_count:
                self._find_trained_models(module)
        steps_begun_before = rank.passes.starts
        if (wrapper := unit.wrapper) is not None:
            wrapper.require_backward_grad_sync = _unit(wrapper.module).syncs_gradients
            step_events.before_forward(rank, wrapper)
        # If this pass has begun a step, the local ranks have just waited for each other.
        has_begun_step = rank.passes.starts != steps_begun_before
        if self._has_shards_on_other_ranks and not has_begun_step:
            rank.wait_for_local_ranks()

    def _after_forward(self, module: Module, inputs: object, output: object) -> None:
        if module is self._outermost:
            self._outermost = None
            self._rank.passes.is_uninterruptible = False
            step_events.after_forward(self._rank, _unit(module).wrapper, output)

    def _find_trained_models(self, called: Module) -> None:
        """Adopts each outermost sharded module that has new parameters to train.

        This waits for a forward pass, because only then has the script initialized or loaded them.
        `called` is the module of that pass.
        """
        models = self._rank.models
        self._optimizer_count_at_search = models.optimizer_count
        optimized = {id(x) for each in models.all_optimizers() for x in parameters_of(each)}
        modules = [each for each, world in self._modules.items() if world is dist.group.WORLD]
        nested = {id(part) for each in modules for part in each.modules() if part is not each}
        for root in [each for each in modules if id(each) not in nested]:
            shards, unit = _shards_of(root), _unit(root)
            trained_before = set(map(id, models.trained()))
            new = {id(each) for each in shards if each.requires_grad} - trained_before
            # New parameters count if an optimizer holds them, if their model is being trained
            # already, or if no optimizer holds anything.
            if new & optimized or (new and (unit.wrapper or not optimized)):
                self._adopt(root, shards)
            # A GAN may freeze one model while it begins to train the other. The parameters of the
            # first are still synced, so they do not count as frozen.
            trained = set(map(id, models.trained()))
            unit.frozen = [x for x in shards if not x.requires_grad and id(x) not in trained]
            # The script may call a part of the model directly, which then stands for the root.
            if any(each is called for each in root.modules()):
                _unit(called).wrapper, _unit(called).frozen = unit.wrapper, unit.frozen

    def _adopt(self, root: Module, shards: list[torch.Tensor]) -> None:
        """Makes `root` one of the models that the machines sync.

        A *run* of syncs has a fixed set of parameters. So the present run ends, and the next step
        begins a new one.
        """
        rank, unit = self._rank, _unit(root)
        self._meshes.check_model(shards, was_shrunk=unit.shrink_factor > 1)
        # This machine is joining a running job, which is possible only for unsharded models.
        if rank.agent.is_joining:
            refuse("it shards its model, and the other machines do not", "Give all the same script")
        # The run's last average needs the same trainable parameters with which the run began. So
        # those that the script has unfrozen since are frozen again while it ends.
        thawed = [each for each in unit.frozen if each.requires_grad]
        for each in thawed:
            each.requires_grad_(False)
        rank.end_run()
        for each in thawed:
            each.requires_grad_()
        rank.compare_module(root)  # with the model of the other machines
        unit.wrapper = InPlaceWrapper(root, shards)
        rank.on_new_model(unit.wrapper)

    def _hook_gathers(self) -> None:
        """A script gathers its weights before it saves them, so the average must come here.

        A gather is reported only as a HINT, an access that may not need the average. It gets none
        if the same line of the script gathers every few steps, as for logging a norm.
        """
        rank = self._rank

        def is_between_passes() -> bool:
            return not is_compiling() and rank.is_in_script() and not rank.passes.open

        @around(DTensor, "redistribute")  # full_tensor calls it, too
        def redistribute(
            inner: Function, value: DTensor, /, *rest: object, **named: object
        ) -> object:
            # The shape is a cheap first test of whether `value` is a trained parameter.
            if is_between_passes() and rank.run is not None and value.shape in rank.trained_sizes:
                if share_memory([value], rank.run.trained):
                    rank.on_access(Access.HINT)
                # Another rank may request the average. That must happen before PyTorch copies
                # this shard for its gather.
                for dimension, placement in enumerate(value.placements):
                    if not placement.is_replicate():
                        _wait_for_group(rank, value.device_mesh.get_group(dimension))
            return inner(value, *rest, **named)

        @around(FSDPModule, "unshard")
        def unshard(inner: Function, /, *arguments: object, **named: object) -> object:
            if is_between_passes():
                rank.on_access(Access.HINT)
            return inner(*arguments, **named)

        functional = importlib.import_module(internals.FUNCTIONAL_COLLECTIVES)
        for name in _FUNCTIONAL_COLLECTIVES:
            if name in vars(functional):
                around(functional, name)(functools.partial(_call_functional, rank))


def _call_functional(rank: Rank, inner: Function, /, *arguments: Any, **named: Any) -> object:
    """Calls a functional collective, after waiting for the local ranks that take part in it.

    A rank must not block in its backend while another one needs it for an average.
    """
    if not is_compiling() and rank.is_in_script():
        for each in (*arguments, *named.values()):
            _wait_for_group(rank, _as_group(each))
    return inner(*arguments, **named)


def _as_group(argument: object) -> object:
    """The process group of a DeviceMesh or of a tuple (mesh, dimension); otherwise `argument`."""
    if isinstance(argument, DeviceMesh):
        return argument.get_group()
    if isinstance(argument, tuple) and argument and isinstance(argument[0], DeviceMesh):
        return argument[0].get_group(*argument[1:])
    return argument


def _wait_for_group(rank: Rank, group: object) -> None:
    """Waits for the members of `group`, if it is a process group within this machine."""
    if isinstance(group, dist.ProcessGroup) and not spans_machines(group):
        rank.wait_for_local_ranks(dist.get_process_group_ranks(group))
