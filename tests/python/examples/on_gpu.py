"""Runs a script unchanged on real GPUs or on the mock driver, and prints where it has trained.

Usage: on_gpu.py SCRIPT.py [ARGUMENT]...

examples_gpu_test.py uses it to prove that an example really trains on a GPU. An optimizer hook
records the devices of the parameters.
"""

import runpy
import sys

# Dynamo comes first, because its import tries operators that the mock driver lacks.
import torch._dynamo  # noqa: F401
from torch.optim.optimizer import register_optimizer_step_post_hook

devices = set()


def note_devices(optimizer, *unused):
    devices.update(each.device.type for group in optimizer.param_groups for each in group["params"])


if __name__ == "__main__":
    import gpus  # noqa: F401

    register_optimizer_step_post_hook(note_devices)
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
    print("trained on", *sorted(devices), flush=True)
