"""The test load of `weightmesh check`: two copies of a small model with known weights.

Each copy, or *replica*, is a real weightmesh.Mesh on a real daemon. They do a *gossip round*, one
sync in which each mixes in the other's weights, and must then both have exactly the mean. Any byte
that the network or a GPU has damaged or misplaced shows as a wrong weight.

Within one machine the two run in two threads. Between two machines each has one of them.
"""

from __future__ import annotations

import importlib.util
import queue
import threading
from typing import TYPE_CHECKING, Any, Callable, TypeVar
from collections.abc import Sequence

from .._mesh.mesh import Mesh
from .results import NotTested

if TYPE_CHECKING:
    import torch

T = TypeVar("T")

# That is 256 KiB. Sent as two segments, they fill four whole blocks of the daemon's transfers, and
# cross a link of 1 Mbit/s in two seconds.
_WEIGHTS = 1 << 16
# A replica waits this long for its peer, which may be loading PyTorch or measuring the link.
_ROUND_DEADLINE_MS = 45_000


def in_two_threads(work: Callable[[int], T]) -> list[T]:
    """Returns [work(0), work(1)]. An error is raised at once, while the other thread still runs."""
    results: dict[int, T] = {}
    errors: queue.Queue[Exception | None] = queue.Queue()  # one item from each thread that ends

    def run(index: int) -> None:
        try:
            results[index] = work(index)
            errors.put(None)
        except Exception as error:
            errors.put(error)

    for index in 0, 1:
        threading.Thread(target=run, args=(index,), daemon=True).start()
    for _ in 0, 1:
        if (error := errors.get()) is not None:
            raise error
    return [results[0], results[1]]


def join_pair(model: object, run_id: str, index: int, socket: str, **options: Any) -> Mesh:
    """Returns replica 0 or 1 of a run of two, once both have come. Each keeps its own weights."""
    options = {"init": "own", "round_deadline_ms": _ROUND_DEADLINE_MS, **options}
    return Mesh(
        model, run_id, replica_name=f"r{index}", replicas_min=2, socket_path=socket, **options
    )


class KnownReplica:
    """Replica `index` of a pair. Its weights are small integers, so their mean is exact.

    They lie on `gpu` if that is given. `options` are further arguments of Mesh.
    """

    def __init__(
        self, run_id: str, index: int, socket: str, gpu: torch.device | None = None, **options: Any
    ) -> None:
        self._index = index
        self._weights = _zeros(gpu)
        self._write(_values(index))
        self._mesh = join_pair(self._as_model(), run_id, index, socket, segments=2, **options)

    def exchange(self, flag: bool = False) -> bool:
        """Verifies one gossip round. Returns whether both replicas have set `flag`.

        The last weight carries the flag, so its mean is 1 only if both have set it.
        """
        self._write([*_values(self._index)[:-1], float(flag)])
        done = self._mesh.step()
        # The model is pulled in segments, and a round without any has not taken place.
        if not done.segments or done.arrived < done.segments:
            raise RuntimeError(f"{done.arrived} of {done.segments} segments of a round arrived")
        *found, flags = self._weights.tolist()
        means = [(first + second) / 2 for first, second in zip(_values(0), _values(1))]
        wrong = sum(value != mean for value, mean in zip(found, means))
        if wrong:
            raise RuntimeError(f"after a round, {wrong} of {len(found)} weights are not the mean")
        return bool(flags == 1)

    def leave(self) -> None:
        self._mesh.leave()

    def _write(self, values: Sequence[float]) -> None:
        is_tensor = hasattr(self._weights, "new_tensor")
        self._weights[:] = self._weights.new_tensor(values) if is_tensor else values

    def _as_model(self) -> object:
        """The weights in a form that Mesh takes. It shares their memory."""
        if not hasattr(self._weights, "new_tensor"):
            return [self._weights]
        import torch

        return torch.nn.ParameterList([torch.nn.Parameter(self._weights)])


def _values(index: int) -> list[float]:
    """A replica's weights. They repeat with a prime period, so that a misplaced block shows."""
    period = (251, 241)[index]
    return [float(k % period) for k in range(_WEIGHTS)]


def _zeros(gpu: torch.device | None) -> Any:
    """Returns a NumPy array if that will do, because PyTorch takes seconds to load."""
    if gpu is None and importlib.util.find_spec("numpy"):
        import numpy

        return numpy.zeros(_WEIGHTS, numpy.float32)
    if not importlib.util.find_spec("torch"):
        raise NotTested("neither NumPy nor PyTorch is installed")
    import torch

    return torch.zeros(_WEIGHTS, device=gpu)
