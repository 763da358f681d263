"""WorldGroup: the script's process group. Each rank computes a result from the values of all, in
the order of the ranks, so all get the same bits."""

from __future__ import annotations

import ctypes
import functools
from typing import Any, NoReturn, Sequence

import torch
import torch.distributed as dist

from .rank import Rank
from .words import PORT_ADVICE, refuse

BACKEND = "weightmesh"
Tensors = Sequence[torch.Tensor]
_FOLDS: dict[str, Any] = {
    **dict.fromkeys(["SUM", "AVG"], torch.add),
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}


def _to_bytes(tensor: torch.Tensor) -> bytes:
    dense = tensor.detach().cpu().resolve_conj().contiguous()
    return ctypes.string_at(dense.data_ptr(), dense.numel() * dense.element_size())


def _from_bytes(data: bytes, dtype: torch.dtype) -> torch.Tensor:
    if not data:
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.frombuffer(bytearray(data), dtype=dtype)


def _joined(tensors: Tensors) -> torch.Tensor:
    return _from_bytes(b"".join(map(_to_bytes, tensors)), tensors[0].dtype)


def _filled(outputs: Tensors, values: Tensors) -> Any:
    """A Work that is complete."""
    for output, value in zip(outputs, values):
        with torch.inference_mode(output.is_inference()):
            output.data.copy_(value.view(output.shape))
    future: Any = torch.futures.Future()
    future.set_result(list(outputs))
    return torch._C._distributed_c10d._create_work_from_future(future)


_Base: Any = dist.ProcessGroup  # the signatures differ between releases


class WorldGroup(_Base):  # type: ignore[misc]
    def __init__(self, own: Rank, rank: int, size: int) -> None:
        super().__init__(rank, size)
        self._own = own
        self._name = ""

    def getBackendName(self) -> str:
        return BACKEND

    def _set_group_name(self, name: str) -> None:
        self._name = name

    @property
    def group_name(self) -> str:
        return self._name

    def _set_group_desc(self, description: str) -> None:
        pass

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Any:
        tensors = [tensors] if isinstance(tensors, torch.Tensor) else tensors
        return _filled(tensors, [self._reduce("all_reduce", each, opts) for each in tensors])

    def reduce(self, tensors: Tensors, opts: Any) -> Any:
        total = self._reduce("reduce", tensors[0], opts)
        return _filled(tensors, [total] * (self.rank() == opts.rootRank))

    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any = None) -> Any:
        total = self._reduce("reduce_scatter", _joined(inputs[0]), opts)
        return _filled(outputs, [total.split([each.numel() for each in inputs[0]])[self.rank()]])

    def reduce_scatter_single(self, output: Any, tensor: torch.Tensor, opts: Any = None) -> Any:
        total = self._reduce("reduce_scatter", tensor, opts)
        return _filled([output], [total.tensor_split(self.size())[self.rank()]])

    def allgather(self, outputs: Sequence[Tensors], tensors: Tensors, opts: Any = None) -> Any:
        return _filled(outputs[0], self._gather_results("all_gather", tensors[0]))

    def all_gather_single(self, output: Any, tensor: torch.Tensor, opts: Any = None) -> Any:
        return _filled([output], [_joined(self._gather_results("all_gather", tensor))])

    def gather(self, outputs: Sequence[Tensors], tensors: Tensors, opts: Any) -> Any:
        return _filled(outputs[0] if outputs else [], self._gather("gather", tensors[0]))

    def gather_single(self, output: Any, tensor: torch.Tensor, opts: Any) -> Any:
        values = _joined(self._gather("gather", tensor))
        return _filled([output] * (self.rank() == opts.rootRank), [values])

    def broadcast(self, tensors: Tensors, opts: Any) -> Any:
        return _filled(tensors, [self._broadcast("broadcast", tensors[0], tensors, opts.rootRank)])

    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> Any:
        whole = self._broadcast("scatter", outputs[0], inputs[0] if inputs else [], opts.rootRank)
        return _filled(outputs, [whole.tensor_split(self.size())[self.rank()]])

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Any:
        return _filled(outputs, self._swap(inputs))

    def all_to_all_single(
        self, output: Any, tensor: Any, output_sizes: Any, input_sizes: Any, opts: Any = None
    ) -> Any:
        parts = tensor.split(input_sizes) if input_sizes else tensor.tensor_split(self.size())
        return _filled([output], [_joined(self._swap(parts))])

    def barrier(self, opts: Any = None) -> Any:
        with self._own.collective(self.size()) as collectives:
            collectives.gather("barrier", b"")
        self._own.look()
        return _filled([], [])

    def send(self, *unused: Any) -> NoReturn:
        refuse(
            "it uses send or recv in a group of several machines",
            f"Use a collective, or keep the pipeline within a machine and {PORT_ADVICE}",
        )

    recv = recv_anysource = send
    allreduce_coalesced = allreduce
    # The names of earlier releases.
    _allgather_base, _reduce_scatter_base = all_gather_single, reduce_scatter_single
    alltoall_base = all_to_all_single

    def _gather(self, call: str, tensor: torch.Tensor) -> list[torch.Tensor]:
        with self._own.collective(self.size()) as collectives:
            collectives.check_size(call, tensor.numel() * tensor.element_size())
            values = collectives.gather(f"{call} ({tensor.dtype})", _to_bytes(tensor))
        return [_from_bytes(each, tensor.dtype) for each in values]

    def _gather_results(self, call: str, tensor: torch.Tensor) -> list[torch.Tensor]:
        self._own.guards.check_gathered(tensor)
        return self._gather(call, tensor)

    def _reduce(self, name: str, tensor: torch.Tensor, options: Any) -> torch.Tensor:
        self._own.guards.check_reduced(tensor)
        wanted = dist.ReduceOp.SUM if options is None else getattr(options, "reduceOp", options)
        fold = next((each for each in _FOLDS if wanted == getattr(dist.ReduceOp, each)), None)
        if fold is None or tensor.is_sparse:
            refuse("it reduces a sparse tensor, or with PREMUL_SUM", "Use SUM on a dense tensor")
        values = self._gather(f"{name} with {fold} of {tensor.numel()} values", tensor)
        if tensor.is_floating_point() and tensor.element_size() < 4:
            values = [each.float() for each in values]
        total: torch.Tensor = functools.reduce(_FOLDS[fold], values)
        return total / self.size() if fold == "AVG" else total

    def _broadcast(self, name: str, output: Any, inputs: Tensors, source: int) -> torch.Tensor:
        call = f"{name} of {output.numel()} values ({output.dtype})"
        with self._own.collective(self.size()) as collectives:
            collectives.check_size(call, output.numel() * output.element_size())
            data = collectives.broadcast(call, lambda: b"".join(map(_to_bytes, inputs)), source)
        return _from_bytes(data, output.dtype)

    def _swap(self, parts: Tensors) -> list[torch.Tensor]:
        """The sizes travel with the values, so that a stand-in has its own."""
        sizes = torch.tensor([each.numel() for each in parts], device="cpu")
        with self._own.collective(self.size()) as collectives:
            values = collectives.gather("all_to_all", b"".join(map(_to_bytes, [sizes, *parts])))
        head, found = len(_to_bytes(sizes)), []
        for value in values:
            whole: Any = _from_bytes(value[head:], parts[0].dtype)
            found.append(whole.split(_from_bytes(value[:head], sizes.dtype).tolist())[self.rank()])
        return found
