"""Weights that are the parameters and running statistics of a PyTorch module."""
from __future__ import annotations

import contextlib
import ctypes
import logging
import operator
from typing import Mapping

import torch

from .._native import declarations as c
from .._values.values import local_part
from .copies import Copies, Placed, check_types
from .devices import HOST, choose_device, wait_for
from .layout import memory_order
from .load_tracker import LoadTracker
from .mapped import move_mapped
from .optimizers.moments import Moments
from .optimizers.optimizers import Optimizers
from .optimizers.output_moments import OutputMoments
from .optimizers.shadows import Shadows
from .optimizers.update_tracker import UpdateTracker
from .samples import Sample, Sampler
from .tables import find_output_layers, find_tables
from .trees import CONTAINERS, children
from .undoing import Undoing
from .unmixed import list_names, matches, read_values, warn_of_bytes, write_values
from .unsynced_changes import UnsyncedChanges
from .weights import Tensor, Weights

_log = logging.getLogger("weightmesh")

# What normalization layers call their running statistics.
_STATISTICS = ("running_mean", "running_var")
_MOMENTS = "the buffer of share_moments"
_GPU_COPIES_MAX = 2**21  # elements; with their scratch space they take about 50 MB
# Each step reads several attributes of every tensor, in batches that fit the processor's cache.
_BATCH_TENSORS = 512
_NEW_MESH = "make a new Mesh, with another run_id"
_is_trained = operator.attrgetter("requires_grad")


class ModuleWeights(Weights):
    """The weights of `module`, which the mesh changes in place.

    Trained parameters are mixed. Frozen ones are left out if `frozen` is False. Running statistics
    are mixed as such. The rest of state_dict() is `unmixed`, but for the names that match `local`.
    """

    allows_open_graphs = False  # a mix may come between a forward and a backward pass
    is_idle = False  # steps are counted, but nothing has been trained yet

    def __init__(self, module: torch.nn.Module, frozen: bool, master_weights, local=(), share_moments: bool | None = False):
        if master_weights is not None and not callable(master_weights):
            raise TypeError("master_weights must be a function from a parameter to its float32 copy")
        self.model = self._module = module
        self._patterns = [local] if isinstance(local, str) else list(local)
        named = [*module.named_parameters(), *module.named_buffers()]
        for name, value in named:
            if isinstance(value, torch.nn.parameter.UninitializedTensorMixin):
                raise ValueError(f"{name} is not initialized yet: run the model once, then make the Mesh")
        for pattern in self._patterns:
            names = [name for name, _ in named] + [f"{path}._extra_state".lstrip(".") for path, _ in module.named_modules()]
            if not any(matches(name, [pattern]) for name in names):
                raise ValueError(f"local names {pattern!r}, and the model has no such tensor or submodule")
        self.optimizers = Optimizers(module, master_weights is not None)
        self._find_master = master_weights
        self.undoing, self._outside, self._steps = Undoing(), UnsyncedChanges(module), 0
        self._loads = LoadTracker()
        self._includes_frozen = frozen
        self._first_names = {name for name, _ in module.named_parameters()}
        self._shares_moments = share_moments
        self.output_moments = OutputMoments()
        self._read()
        super().__init__(self._describe())
        tables = find_tables(module)
        self.tables = [k for k, value in enumerate(self._owners) if id(value) in tables]
        self._updates = UpdateTracker(self.optimizers, len(self._owners))
        self._device, self._why_copies = choose_device(self._homes)
        self.has_host_copies = bool(self._why_copies)
        self._devices = [value.device for value in self._values]
        warn_of_bytes(module, self._patterns)
        self.has_unmixed = bool(self.unmixed())
        if self._device.type == "cuda":
            self.memory = c.CUDA

    def keep_copies_on_host(self):
        """Spares the GPU the float32 copies of weights of other types, unless they are small. All ranks
        call it, before the first `load`."""
        count = sum(value.numel() for value in self._values if value.dtype != torch.float32)
        if self.ranks.holds_on_any(self.memory == c.CUDA and count > _GPU_COPIES_MAX):
            self._device, self.memory, self.has_host_copies = HOST, c.HOST, True

    def warn_of_host_copies(self):
        if self._why_copies and self.ranks.rank == 0:
            _log.warning(
                "the mesh mixes copies in host memory, so an exchange of the model moves %s from its "
                'devices and back. local_steps="auto" makes that rare. The cause: %s',
                _format_bytes(sum(v.numel() * v.element_size() for v in self._values if v.device.type != "cpu")),
                self._why_copies,
            )

    # --- reading the module ---

    def _read(self):
        """Lists the tensors to mix, and what must stay as it is."""
        parameters = self._without_twins(dict(self._module.named_parameters()))
        parameters = {k: value for k, value in parameters.items() if not matches(k, self._patterns)}
        self._frozen = {} if self._includes_frozen else {
            name: value for name, value in parameters.items() if not value.requires_grad
        }
        self.frozen_names = self._frozen.keys()
        mixed = {name: value for name, value in parameters.items() if name not in self._frozen}
        buffers = dict(self._module.named_buffers())
        self._statistics = {
            name: value
            for name, value in buffers.items()
            if name.rpartition(".")[2] in _STATISTICS and value is not None and not matches(name, self._patterns)
        }
        self._mixed_names = {*mixed, *self._statistics}
        mixed = {name: value for name, value in mixed.items() if value.numel()}
        self._homes = {local_part(value).device for value in (mixed or self._statistics).values()}
        own = self._select({**mixed, **self._statistics})
        self._model_count = len(own)  # the buffer of the moments comes after these tensors
        if self._shares_moments is not False:
            passed_on = set(map(id, self._passed_on()))
            parameters = [value for name, value in own.items() if name in mixed and id(value) not in passed_on]
            if parameters:
                always = self.moments.is_sharing if self.moments else bool(self._shares_moments)
                self.moments = Moments(parameters, find_tables(self._module), self.optimizers, always)
                own[_MOMENTS] = self._statistics[_MOMENTS] = self.moments.means
        self._names = list(own)
        self._owners = list(own.values())  # as the module holds them
        move_mapped(self._owners, self._module)
        self._values = [local_part(value) for value in self._owners]
        # What _has_changed compares: the size of the dictionaries of all submodules, and their values.
        self._dictionaries = []
        members = []
        for module in self._module.modules():
            for dictionary in (module._parameters, module._modules):
                self._dictionaries.append(dictionary)
                members += [(dictionary, *item) for item in dictionary.items()]
            members += [(module._buffers, *item) for item in module._buffers.items() if item[0] in _STATISTICS]
        self._size = sum(map(len, self._dictionaries))
        self._members = list(zip(*members))
        self._places = self._trained = None
        self.output_moments.set_layers(find_output_layers(self._module))

    def _without_twins(self, parameters):
        """load_state_dict(assign=True) turns a tied parameter into two parameters with the same
        memory. The second one is left out, so the model stays the same for the run."""
        known = {name: value for name, value in parameters.items() if name in self._first_names}
        if len(known) == len(parameters):
            return parameters
        views = {_view(local_part(value)) for value in known.values()}
        return {
            name: value
            for name, value in parameters.items()
            if name in known or _view(local_part(value)) not in views
        }

    def _select(self, tensors):
        """Those of the named tensors that this process exchanges."""
        return tensors

    def _passed_on(self):
        """The tensors that one rank exchanges for others, which cannot see what it learns of their moments."""
        return ()

    def _masters(self, parameters: list) -> list:
        """For each of them the optimizer's float32 copy, or None."""
        masters = [None] * len(parameters)
        for k, value in enumerate(parameters):
            if self._find_master is not None and value.requires_grad:
                master = self._find_master(value)
                masters[k] = None if master is None or master is value else local_part(master)
        return masters

    def _describe(self):
        tensors = []
        for name, value in zip(self._names, self._values):
            shape, order = memory_order(value)
            # Equal shapes in another order of memory are other weights.
            label = f"{name} (memory order {order})" if order else name
            tensors.append(Tensor(label, shape, name in self._statistics))
        return tensors

    def _has_changed(self):
        """Whether parameters, buffers or submodules were added, removed or replaced."""
        if sum(map(len, self._dictionaries)) != self._size:
            return True
        dictionaries, names, values = self._members
        try:
            return any(map(operator.is_not, map(operator.getitem, dictionaries, names), values))
        except KeyError:
            return True

    def _read_again(self):
        self._read()
        described = self._describe()
        if described != self.tensors:
            self._size = None  # the next call must fail, too
            odd = {tensor.name for tensor in described} ^ {tensor.name for tensor in self.tensors}
            names = ", ".join(sorted(odd)[:3]) or "the shape of a parameter"
            raise ValueError(f"the model has changed since the Mesh was made ({names}): {_NEW_MESH}")

    # --- each step ---

    def untraced(self, function):
        return torch.compiler.disable(function)

    def watch(self):
        self._steps += 1
        self.optimizers.watch(self._steps)
        self._find_master = self._find_master or self.optimizers.masters.found
        self._updates.watch()
        if self._steps & (self._steps - 1) == 0:  # a look takes time, so looks get rarer
            self.look_outside()

    def _fill(self, addresses):
        if self._has_changed():
            self._read_again()
        # Every training step pays for this, so no loop in Python runs over single tensors.
        if any(map(_is_trained, self._frozen.values())):
            name = next(name for name, value in self._frozen.items() if value.requires_grad)
            raise ValueError(
                f"{name} was frozen when the Mesh was made, and is trained now, so it would not "
                "be mixed: pass frozen=True to mix frozen parameters from the start, or "
                + _NEW_MESH
            )
        pointers, are_contiguous, trained = [], True, bytearray()
        for k in range(0, len(self._values), _BATCH_TENSORS):
            values, owners = self._values[k : k + _BATCH_TENSORS], self._owners[k : k + _BATCH_TENSORS]
            pointers += map(torch.Tensor.data_ptr, values)
            are_contiguous &= all(map(torch.Tensor.is_contiguous, values))
            trained.extend(bytes(len(owners)) if self.is_idle else map(_is_trained, owners))
        places = [pointers]
        if not are_contiguous:
            places.append(list(map(torch.Tensor.stride, self._values)))
        masters = None
        if self._find_master is not None:
            masters = self._masters(self._owners)
            places.append([m is not None and m.data_ptr() for m in masters])
        if places != self._places:
            self._place(addresses, places, masters or [None] * len(self._owners))
        if trained != self._trained:
            self._trained, self._untrained[: len(trained)] = trained, [not x for x in trained]
        self.loaded.learning_rate = self.optimizers.rate() if self._updates.sums_decay else 0
        self.loaded.decay = self._updates.decays(masters)
        if self.memory != c.CUDA:
            return None
        return torch.cuda.current_stream(self._device).cuda_stream

    def _place(self, addresses: ctypes.Array, places: list, masters: list) -> None:
        """The tensors are new or have moved. Checks them, and makes the copies that they need."""
        move_mapped(self._owners, self._module)  # the trainer may have assigned to `data`
        places[0] = list(map(torch.Tensor.data_ptr, self._values))
        for k, value in enumerate(self._values):
            self._check(k, value, masters[k])
        # The other ranks only check, so that all raise an error.
        model = map(Placed, self._bounds, self._values, masters) if self.holders.rank == 0 else ()
        self._copies = Copies(self._device, [])  # frees the old ones first
        self._copies = Copies(self._device, list(model))
        self.optimizers.note_masters(masters)
        self._updates.set_tensors(self._owners)
        if self.undoing is not None:
            rows = zip(self._names, self._owners, self._values, masters)
            plain = {name: v for name, owner, v, master in rows if owner.requires_grad and master is None}
            self.undoing.watch(plain)
        addresses[: len(places[0])] = places[0]
        for k, copy in self._copies.items():
            addresses[k] = copy.data_ptr()
        self._places, self._sampler = places, Sampler()

    def _is_loaded_in_place(self):
        return not self._copies and super()._is_loaded_in_place()

    def _load_spans(self, spans):
        self._copies.load(spans)
        super()._load_spans(spans)

    def _value(self, k):
        return self._copies[k] if k in self._copies else self._values[k].data

    def finder(self):
        numbered = [*enumerate(self._values), *enumerate(self._masters(self._owners))]
        numbers = {(value.device, _view(value)): k for k, value in numbered if value is not None}
        return lambda value: numbers.get((value.device, _view(value)))

    def _check(self, k: int, value: torch.Tensor, master: torch.Tensor | None) -> None:
        """Raises unless the tensor is still the one that the run knows, and can be synced."""
        if value.device != self._devices[k] and not self.tensors[k].is_statistic:
            raise ValueError(
                f"the model is on {value.device} and was on {self._devices[k]} when the Mesh was made: "
                "move the model first, then make the Mesh"
            )
        shape, _ = memory_order(value)
        if tuple(shape) != tuple(self.tensors[k].shape):
            raise ValueError(
                f"{self._names[k]} has another shape or order of memory than when the Mesh was made: "
                + _NEW_MESH
            )
        check_types(self._names[k], value, master)

    # --- what is not mixed ---

    def unmixed(self, with_mixed: bool = False) -> dict:
        # Tied parameters that load_state_dict has made two are mixed under one name.
        named = dict(self._module.named_parameters())
        twins = named.keys() - self._without_twins(named).keys()
        left_out = twins if with_mixed else twins | self._mixed_names
        return read_values(self._module, named, left_out, self._patterns)

    def take(self, values: Mapping, may_differ: bool = True, is_expected: bool = False) -> None:
        if not values:
            return
        changed = write_values(self._module, self.unmixed(with_mixed=True), values, self._patterns, may_differ)
        self.note_buffers()
        if changed and not is_expected:
            _log.warning("frozen parameters differed from the run's, which replace them: %s", list_names(changed))

    @contextlib.contextmanager
    def masters_follow(self):
        # A join has written all copies, and the state may replace the masters among them.
        pauses = self._is_lent and self._find_master is not None
        if pauses:
            ModuleWeights.store(self)
        yield
        parameters = list(self._module.parameters())
        for value, master in zip(map(local_part, parameters), self._masters(parameters)):
            if master is not None and master.shape == value.shape:
                value, master = value.detach().to(master.device), master.detach()
                # A master that rounds to its parameter has more digits of the same value.
                master.copy_(torch.where(master.to(value.dtype) == value, master, value.to(master.dtype)))
        if pauses:
            self.load()

    def shadows(self, parts):
        return Shadows(parts, self._module, self.optimizers.alive())

    def stop_advising(self):
        """Ends the checks that can only advise other calls of the Mesh, for a script that has none."""
        self._outside = None
        self._updates.stop_counting()

    def note_buffers(self):
        if self._outside is not None:
            self._outside.note(self.unmixed())

    def look_outside(self):
        if self._outside is None:
            return
        self._outside.check_model(self.unmixed())
        if self._find_master is None:  # otherwise an optimizer may hold the copies in any form
            self._outside.check_optimizers(self.optimizers.all_parameters())

    # --- for local steps ---

    def sum_decays(self):
        self._updates.sums_decay = True

    def _held(self, k):
        return self._values[k], self._masters([self._owners[k]])[0]

    def sample(self, is_after_call: bool) -> Sample:
        if not is_after_call:
            self.load(by_touch=True)
        count = self._model_count
        return self._sampler.take(self._values[:count], self._places[0][:count])

    def wait(self):
        wait_for(self._homes)

    def watch_checkpoints(self):
        self._loads.watch(self._module)

    def note_loaded(self, parameters):
        """The script has replaced these without load_state_dict."""
        self._loads.add(parameters)

    def has_loads(self):
        return self._loads.has_any()

    def take_loads(self):
        return self._loads.take(self._owners)

    def release(self):
        self._loads.release()
        self.optimizers.release()
        self.output_moments.release()

    # --- after a call of the library ---

    def store(self) -> None:
        super().store()
        self._copies.store(self._written_spans())
        # In a GAN the generator's backward pass follows the other optimizer's step, and so this one.
        if not (self.optimizers.are_several or self.allows_open_graphs):
            # A backward pass is now an error if its forward pass came before.
            torch.autograd.graph.increment_version(self._values)
        self._updates.note_versions()


def unwrap(module, in_group):
    """The user's own module, without wrappers, which rename the parameters. Several modules and
    tensors become one module, with the names that a ModuleDict or a ModuleList would give them."""
    if isinstance(module, CONTAINERS):
        whole = torch.nn.Module()
        for name, part in children(module):
            if isinstance(part, (torch.nn.Module, *CONTAINERS)):
                whole.add_module(name, unwrap(part, in_group))
            elif torch.is_tensor(part) and part.is_leaf and "." not in name:
                whole._parameters[name] = part  # a Parameter would be another object than the optimizer's
            else:
                raise TypeError(
                    f"the model's part {name} is a {type(part).__name__}. Give Mesh only modules and the "
                    "tensors that an optimizer trains, under names without a dot"
                )
        return whole
    if isinstance(module, torch.nn.parallel.DistributedDataParallel):
        if not in_group:
            raise TypeError(
                "the model is wrapped in DistributedDataParallel, so its ranks are one replica: give "
                "Mesh their process group (group=torch.distributed.group.WORLD), or the plain module"
            )
        return unwrap(module.module, in_group)
    if hasattr(module, "_orig_mod"):  # torch.compile
        return unwrap(module._orig_mod, in_group)
    return module


def _format_bytes(count):
    return f"{count / 1e6:,.1f} MB" if count >= 1e6 else f"{count:,} bytes"


def _view(tensor):
    """Equal for tensors that consist of the same elements."""
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
