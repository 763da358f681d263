"""WorldGroup: the process group that a script gets if its ranks span machines.

Under `weightmesh run --ddp`, NCCL and gloo connect only the ranks of one machine. Between machines
there are just three operations on bytes, an all-gather, a broadcast and a reduction (Collectives),
which go through the weightmesh daemons. This class builds all of PyTorch's collectives from them.

All ranks get the same bits, and half precision is summed in float32.
Every collective is complete when its call returns. What cannot be offered, such as send and recv,
ends the script through `refuse`.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.

A rank is *absent* if its machine has died or left. Another rank's value then stands in for its own.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import struct
from typing import Any, NoReturn, Protocol
from collections.abc import Iterator, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from ..._native import bulk
from ..._native.bulk import Buffer
from ..._values.encoding import is_plain_tensor
from ..base import internals
from ..base.errors import PORT_ADVICE, refuse
from ..collectives.axis import Axis
from ..collectives.collectives import Collectives, select_nothing
from ..collectives.exchange import SMALL_BYTES_MAX
from ..run.rank import Rank
from ..script.access_patterns import Access
from ..script.models import share_memory

BACKEND = "weightmesh"
Tensors = Sequence[Tensor]
Work = Any  # c10d's Work, the handle of a collective; its class is private to PyTorch
_work_from_future = internals.WORK_FROM_FUTURE.get()
_ELEMENTS = {getattr(torch, name): name for name in bulk.ELEMENTS}
_OPERATIONS = [(getattr(dist.ReduceOp, name), name) for name in bulk.OPERATIONS]


class _Rooted(Protocol):
    """The options of a collective with a source or a destination."""

    rootRank: int


def _bytes_of(tensor: Tensor) -> memoryview:
    """The tensor's bytes in host memory. A contiguous tensor on the CPU is not copied."""
    dense = tensor.detach().cpu().resolve_conj().contiguous()
    if not dense.numel():
        return memoryview(b"")
    memory = (ctypes.c_char * (dense.numel() * dense.element_size())).from_address(dense.data_ptr())
    vars(memory)["owner"] = dense  # keeps the tensor alive as long as the view
    return memoryview(memory).cast("B")


def _concatenated(tensors: Tensors) -> Buffer:
    return _bytes_of(tensors[0]) if len(tensors) == 1 else bytearray().join(map(_bytes_of, tensors))


def _from_bytes(data: Buffer, dtype: torch.dtype) -> Tensor:
    if not data:
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.frombuffer(bytearray(data) if isinstance(data, bytes) else data, dtype=dtype)


def _is_dense_on_host(tensor: Tensor) -> bool:
    """Whether `_bytes_of` is the tensor's own memory."""
    is_lazy = tensor.is_conj() or tensor.is_neg()
    return is_plain_tensor(tensor) and tensor.is_cpu and tensor.is_contiguous() and not is_lazy


def _write(output: Tensor, parts: Tensors) -> None:
    """Fills `output` with the concatenation of the flat `parts`, unless they are there already."""
    with torch.inference_mode(output.is_inference()):
        if not output.is_contiguous():
            output.data.copy_(torch.cat(list(parts)).view(output.shape))
            return
        sizes = [each.numel() for each in parts]
        targets = output.data.view(-1).split_with_sizes(sizes)
        for target, part in zip(targets, parts):
            may_be_there = target.nbytes > SMALL_BYTES_MAX and _is_dense_on_host(target)
            if not (may_be_there and target.data_ptr() == part.data_ptr()):
                target.copy_(part)


def completed(outputs: Tensors, values: Tensors = ()) -> Work:
    """Writes each value into its output, and returns a Work that is already complete."""
    for output, value in zip(outputs, values):
        _write(output, [value])
    future: torch.futures.Future[list[Tensor]] = torch.futures.Future()
    future.set_result(list(outputs))
    return _work_from_future(future)


# FinishedWork should be a subclass of Work, but older releases cannot construct one.
try:
    _WorkBase: Any = type(internals.WORK.get()())
except TypeError:
    _WorkBase = object


class FinishedWork(_WorkBase):  # type: ignore[misc]
    """What a script gets for `async_op=True`. Unlike PyTorch's own Work, `wait` takes a timeout."""

    def __init__(self, work: Work) -> None:
        super().__init__()
        self._future = work.get_future()

    def wait(self, timeout: object = None) -> bool:
        self._future.wait()
        return True

    is_completed = is_success = wait

    def get_future(self) -> object:
        return self._future

    def result(self) -> object:
        return self._future.value()


class _Backend:
    """What WorldGroup._get_backend returns, for code that uses a group's backend directly.

    Collectives and the size come from `group`, and all else from the machine's real backend.
    """

    def __init__(self, group: WorldGroup, of_machine: object) -> None:
        self._group, self._of_machine = group, of_machine

    def __getattr__(self, name: str) -> object:
        is_of_group = name in (*vars(WorldGroup), "allgather_coalesced")
        return getattr(self._group if is_of_group else self._of_machine, name)


_Base: Any = dist.ProcessGroup  # the signatures differ between releases


class WorldGroup(_Base):  # type: ignore[misc]
    """Its public methods are those of c10d's ProcessGroup, which PyTorch calls.

    `owner` has the state of this process. Its `guards` refuse uses that would give wrong results.
    """

    def __init__(self, owner: Rank, rank: int, size: int) -> None:
        super().__init__(rank, size)
        self._owner, self._rank, self._size = owner, rank, size
        self._name = ""
        # True for one dimension of a DeviceMesh. The ranks outside this group then make the same
        # calls in groups of their own, so one all-gather of the whole job can serve them all.
        self.is_axis = False

    @contextlib.contextmanager
    def collective(self, outputs: Tensors = ()) -> Iterator[Collectives | Axis]:
        """Surrounds one collective that is going to write into `outputs`.

        It yields the object that moves the bytes. An Axis picks this group's values from a
        collective of the whole job. `owner.collective` refuses any size but that of the whole job,
        and so any smaller group that is not an axis.
        """
        agent = self._owner.agent
        size = agent.world_size if self.is_axis else self._size
        with self._owner.collective(size, outputs) as world:
            is_world = self._size == agent.world_size
            yield world if is_world else Axis(world, agent, dist.get_process_group_ranks(self))

    def _is_narrowed(self) -> bool:
        """Whether this group shows only the present ranks (present_world.py)."""
        return self._size == self._owner.agent.world_size and self._owner.collectives.is_narrowed

    def rank(self) -> int:
        return self._owner.collectives.narrowed_rank if self._is_narrowed() else self._rank

    def size(self) -> int:
        return len(self._owner.collectives.members) if self._is_narrowed() else self._size

    def getBackendName(self) -> str:
        return BACKEND

    def _set_group_name(self, name: str) -> None:
        self._name = name

    @property
    def group_name(self) -> str:
        return self._name

    def _set_group_desc(self, description: str) -> None:
        pass

    def _get_backend(self, device: torch.device) -> object:
        machine: Any = self._owner.machine_group or super()
        return _Backend(self, machine._get_backend(device))

    def _start_coalescing(self, device: torch.device) -> None:
        pass

    def _end_coalescing(self, device: torch.device) -> Work:
        return completed([])

    def all_gather_single_coalesced(
        self, outputs: Tensors, tensors: Tensors, opts: object = None
    ) -> Work:
        for output, tensor in zip(outputs, tensors):
            self.all_gather_single(output, tensor, opts)
        return completed(outputs)

    def reduce_scatter_single_coalesced(
        self, outputs: Tensors, tensors: Tensors, opts: object = None
    ) -> Work:
        for output, tensor in zip(outputs, tensors):
            self.reduce_scatter_single(output, tensor, opts)
        return completed(outputs)

    def allreduce(self, tensors: Tensors | Tensor, opts: object = None) -> Work:
        tensors = [tensors] if isinstance(tensors, Tensor) else tensors
        return completed(tensors, [self._reduce("all_reduce", x, x, opts) for x in tensors])

    def reduce(self, tensors: Tensors, opts: _Rooted) -> Work:
        is_root = self.rank() == opts.rootRank
        total = self._reduce("reduce", tensors[0], tensors[0], opts, slice(None if is_root else 0))
        return completed(tensors, [total] if is_root else [])

    def reduce_scatter(
        self, outputs: Tensors, inputs: Sequence[Tensors], opts: object = None
    ) -> Work:
        whole = _from_bytes(_concatenated(inputs[0]), outputs[0].dtype)
        own = self._own_part([each.numel() for each in inputs[0]])
        return completed(outputs, [self._reduce("reduce_scatter", outputs[0], whole, opts, own)])

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: object = None) -> Work:
        count, extra = divmod(tensor.numel(), self.size())
        own = self._own_part([count + (k < extra) for k in range(self.size())])
        return completed([output], [self._reduce("reduce_scatter", output, tensor, opts, own)])

    def allgather(self, outputs: Sequence[Tensors], tensors: Tensors, opts: object = None) -> Work:
        # Refuses a gather of FSDP2's shards, or of features within a step.
        self._owner.guards.check_gathered(tensors[0])
        return completed(outputs[0], self._gather("all_gather", outputs[0], tensors[0]))

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: object = None) -> Work:
        self._owner.guards.check_gathered(tensor)
        _write(output, self._gather("all_gather", [output], tensor))
        return completed([output])

    def gather(self, outputs: Sequence[Tensors], tensors: Tensors, opts: _Rooted) -> Work:
        own = outputs[0] if outputs else []
        return completed(own, self._gather("gather", own, tensors[0]))

    def gather_single(self, output: Tensor, tensor: Tensor, opts: _Rooted) -> Work:
        own = [output] if self.rank() == opts.rootRank else []
        if values := self._gather("gather", own, tensor):
            _write(output, values)
        return completed(own)

    def broadcast(self, tensors: Tensors, opts: _Rooted) -> Work:
        return completed(tensors, [self._broadcast("broadcast", tensors[0], tensors, opts, 0)])

    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: _Rooted) -> Work:
        own = self._broadcast("scatter", outputs[0], inputs[0] if inputs else [], opts, self.rank())
        return completed(outputs, [own])

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: object = None) -> Work:
        return completed(outputs, self._all_to_all(outputs, inputs))

    def all_to_all_single(
        self,
        output: Tensor,
        tensor: Tensor,
        output_sizes: list[int],
        input_sizes: list[int],
        opts: object = None,
    ) -> Work:
        parts = tensor.split(input_sizes) if input_sizes else tensor.tensor_split(self.size())
        _write(output, self._all_to_all([output], parts))
        return completed([output])

    def barrier(self, opts: object = None) -> Work:
        with self.collective() as collectives:
            collectives.all_gather("barrier", b"")
        # A save often follows a barrier, so the machines average their weights here, unless this
        # line of the script runs every few steps.
        self._owner.on_access(Access.HINT)
        return completed([])

    def send(self, *unused: object) -> NoReturn:
        refuse(
            "it uses send or recv in a group of several machines",
            f"Use a collective, or keep the pipeline within a machine and {PORT_ADVICE}",
        )

    recv = recv_anysource = send
    allreduce_coalesced = allreduce
    # The names in earlier releases of PyTorch.
    _allgather_base, _reduce_scatter_base = all_gather_single, reduce_scatter_single
    alltoall_base, allgather_into_tensor_coalesced = all_to_all_single, all_gather_single_coalesced
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def _gather(self, name: str, outputs: Tensors, tensor: Tensor) -> list[Tensor]:
        """Returns the flat tensors of all ranks, or none if this rank has no `outputs`."""
        call = f"{name} ({tensor.dtype})"
        with self.collective(outputs) as collectives:
            if not outputs:
                # This rank still sends its tensor, but keeps none of the result.
                collectives.all_gather(call, _bytes_of(tensor), select_nothing)
                return []
            values = collectives.all_gather(
                call, _bytes_of(tensor), into=self._receive_buffers(outputs, tensor)
            )
        return [_from_bytes(each, tensor.dtype) for each in values]

    def _receive_buffers(self, outputs: Tensors, tensor: Tensor) -> list[memoryview]:
        """The memory of a gather's `outputs` by rank, if large data may land there directly.

        A collective that fails leaves them half written, and may have to send `tensor` again. So
        they must be no parameters, and only this rank's own part may be that tensor.
        """
        size, run = tensor.nbytes, self._owner.run
        if size <= SMALL_BYTES_MAX or sum(each.nbytes for each in outputs) != size * self.size():
            return []
        if not all(_is_dense_on_host(x) and x.dtype == tensor.dtype for x in outputs):
            return []
        if run is not None and share_memory(outputs, run.watch.parameters):
            return []
        parts = [x for each in outputs for x in each.detach().view(-1).split(tensor.numel())]
        is_in_place = tensor.is_contiguous() and parts[self.rank()].data_ptr() == tensor.data_ptr()
        if share_memory(outputs, [tensor]) and not is_in_place:
            return []
        is_apart = len({each.data_ptr() for each in parts}) == len(parts) == self.size()
        return list(map(_bytes_of, parts)) if is_apart else []

    def _own_part(self, sizes: Sequence[int]) -> slice:
        begin = sum(sizes[: self.rank()])
        return slice(begin, begin + sizes[self.rank()])

    def _reduce(
        self, name: str, output: Tensor, tensor: Tensor, options: object, part: slice = slice(None)
    ) -> Tensor:
        """Returns that part of the flat reduction over all ranks."""
        # Refuses gradients that the script reduces by hand.
        self._owner.guards.check_reduced(tensor)
        wanted = dist.ReduceOp.SUM if options is None else getattr(options, "reduceOp", options)
        op = next((each for known, each in _OPERATIONS if wanted == known), None)
        if op is None or tensor.is_sparse:
            refuse("it reduces a sparse tensor, or with PREMUL_SUM", "Use SUM on a dense tensor")
        call = f"{name} with {op} of {tensor.numel()} values ({tensor.dtype})"
        dtype = tensor.dtype
        if dtype not in _ELEMENTS:  # such as float8, which is reduced in single precision
            dtype = torch.complex64 if tensor.is_complex() else torch.float32
        reduction = bulk.Reduction(_ELEMENTS[dtype], op, expected=self.size())
        if not reduction.is_possible:
            raise RuntimeError(f"{name} cannot apply {op} to {tensor.dtype}")
        begin, end, _ = part.indices(tensor.numel())
        own = slice(begin * dtype.itemsize, end * dtype.itemsize)
        with self.collective([output]) as collectives:
            total = collectives.reduce(call, _bytes_of(tensor.to(dtype)), reduction, own)
        return _from_bytes(total, dtype)

    def _broadcast(
        self, name: str, output: Tensor, inputs: Tensors, options: _Rooted, index: int
    ) -> Tensor:
        """Returns the source's inputs[index]. The source sends all inputs, as for a scatter."""
        call = f"{name} of {output.numel()} values ({output.dtype})"
        size = output.numel() * output.element_size()
        own = slice(index * size, (index + 1) * size)
        with self.collective([output]) as collectives:
            data = collectives.broadcast(
                call, lambda: _concatenated(inputs), options.rootRank, lambda head: own
            )
        return _from_bytes(data, output.dtype)

    def _all_to_all(self, outputs: Tensors, inputs: Tensors) -> list[Tensor]:
        """Each rank sends all its parts to everybody, and each receiver keeps its own.

        The bounds of the parts travel with them, so they also fit if this rank stands in for an
        absent one.
        """
        bounds = struct.Struct(f"<{len(inputs) + 1}Q")

        def select_own(head: bytes) -> slice:
            if len(head) < bounds.size:
                refuse("it uses all_to_all among over 1,000 ranks", "Use all_gather")
            offsets = bounds.unpack_from(head)
            return slice(*offsets[self.rank() : self.rank() + 2])  # our part's begin and end

        with self.collective(outputs) as collectives:
            parts = list(map(_bytes_of, inputs))
            table = bounds.pack(*itertools.accumulate([bounds.size, *map(len, parts)]))
            values = collectives.all_gather("all_to_all", b"".join([table, *parts]), select_own)
        return [_from_bytes(each, inputs[0].dtype) for each in values]
