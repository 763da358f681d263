"""The GPUs of a test: those of the driver's double if its runtime is preloaded, else real ones.

Importing this does not initialize CUDA, so the test can still fork.
"""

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
    """A patch under which the kernels cannot run."""
    from weightmesh._model import devices

    devices._find_obstacle.cache_clear()
    if IS_DOUBLE:
        return mock.patch.dict(os.environ, WEIGHTMESH_GPU_DOUBLE_DRIVER="11080")
    return mock.patch.object(devices, "_find_obstacle", lambda _: "the driver is too old")


class Work(TorchDispatchMode):
    """Counts what this thread asks of PyTorch: operators but for views, the bytes that cross the
    bus, and how often the host waits for a GPU."""

    operators = to_host = to_gpu = waits = 0

    def __torch_dispatch__(self, operator, types, arguments=(), named=None):
        result, name = operator(*arguments, **(named or {})), operator.overloadpacket.__name__
        self.operators += not operator.is_view
        if name in ("copy_", "_to_copy"):
            source = arguments[name == "copy_"]
            self.to_host += source.nbytes * (source.is_cuda > result.is_cuda)
            self.to_gpu += source.nbytes * (source.is_cuda < result.is_cuda)
            self.waits += source.is_cuda > result.is_cuda
        self.waits += name in ("_local_scalar_dense", "nonzero") and arguments[0].is_cuda
        return result
