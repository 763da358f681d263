"""The GPUs for a test: those of the mock CUDA driver if its runtime is preloaded, else real ones.

Importing this does not initialize CUDA, so the test can still fork.

The mock driver is called the *double*. Work and AllWork count the operations that would be slow on
a real GPU, so that tests can limit them without measuring time. The *bus* is the link between host
and GPU.
"""

import ctypes
import os
from unittest import mock

import torch
from torch.utils._python_dispatch import TorchDispatchMode

IS_DOUBLE = "gpu_double_runtime" in os.environ.get("LD_PRELOAD", "")
if IS_DOUBLE:
    import torch_on_double  # noqa: F401

    COUNT = int(os.environ.get("WEIGHTMESH_GPU_DOUBLE_DEVICES", 1))
else:
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    COUNT = torch.cuda.device_count()
    if not COUNT:
        raise RuntimeError(f"PyTorch {torch.__version__} finds no GPU: see nvidia-smi")
LAST = f"cuda:{COUNT - 1}"


def old_driver():
    """Returns a patch that makes the driver look too old for weightmesh's kernels."""
    from weightmesh._model import devices

    devices._find_obstacle.cache_clear()
    if IS_DOUBLE:
        return mock.patch.dict(os.environ, WEIGHTMESH_GPU_DOUBLE_DRIVER="11080")
    return mock.patch.object(devices, "_find_obstacle", lambda _: "the driver is too old")


def _source_of_copy(name, arguments):
    """The operators are copy_(target, source) and _to_copy(source)."""
    return arguments[1] if name == "copy_" else arguments[0]


class Work(TorchDispatchMode):
    """Counts what this thread asks of PyTorch: operators but for views, the bytes that cross the
    bus, and how often the host waits for a GPU."""

    operators = to_host = to_gpu = waits = 0

    def __torch_dispatch__(self, operator, types, arguments=(), named=None):
        result = operator(*arguments, **(named or {}))
        name = operator.overloadpacket.__name__
        if not operator.is_view:
            self.operators += 1
        if name in ("copy_", "_to_copy"):
            source = _source_of_copy(name, arguments)
            if source.is_cuda and not result.is_cuda:
                self.to_host += source.nbytes
                self.waits += 1
            elif result.is_cuda and not source.is_cuda:
                self.to_gpu += source.nbytes
        if name in ("_local_scalar_dense", "nonzero") and arguments[0].is_cuda:
            self.waits += 1
        return result


class AllWork(TorchDispatchMode):
    """Like Work, but includes the C++ library's calls of the driver. It works only on the double.

    Each copy of pageable memory counts as a wait.
    """

    waits = bus_bytes = operators = 0

    def __enter__(self):
        self._add_driver(-1)
        return super().__enter__()

    def __exit__(self, *error):
        self._add_driver(1)
        return super().__exit__(*error)

    def _add_driver(self, sign):
        counts = ctypes.CDLL("libcuda.so.1").cuDoubleCounts  # tests/gpu_double/counts.h
        counts.restype = ctypes.POINTER(ctypes.c_uint64)
        waits, pageable_copies, bus_bytes = counts()[:3]
        self.waits += sign * (waits + pageable_copies)
        self.bus_bytes += sign * bus_bytes

    def __torch_dispatch__(self, operator, types, arguments=(), named=None):
        """The mock does these operators without the driver, so they are counted here."""
        result = operator(*arguments, **(named or {}))
        name = operator.overloadpacket.__name__
        if not operator.is_view:
            self.operators += 1
        if name in ("copy_", "_to_copy"):
            source = _source_of_copy(name, arguments)
            if source.is_cuda != result.is_cuda:
                self.waits += 1
                self.bus_bytes += source.nbytes
        if name in ("nonzero", "equal", "masked_select") and arguments[0].is_cuda:
            self.waits += 1
        return result
