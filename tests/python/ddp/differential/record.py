"""Writes what a rank observes to RANK.events. A copy of this file lies beside each script.

Recording must not cause an average, so it calls neither the model nor `state_dict()`.
As a program, this file describes the models that a job has saved in the current folder.
"""

import json
import os
import pathlib
import sys
import zlib

import torch
from task import RANK, WINDOW_BATCHES, WORLD_SIZE

BUFFERS = "center", "running_mean", "running_var", "num_batches_tracked"


def checksum(value):
    """Covers all tensors in nested containers, in any order."""
    if isinstance(value, torch.Tensor):
        return zlib.crc32(value.detach().numpy().tobytes())
    if isinstance(value, dict):
        value = list(value.values())
    return sum(map(checksum, value)) if isinstance(value, (list, tuple)) else 0


def describe(state):
    if isinstance(state, torch.nn.Module):
        state = dict([*state.named_parameters(), *state.named_buffers()])
    state = {name.replace("module.", ""): value for name, value in state.items()}
    return {
        "parameters": checksum([x for name, x in state.items() if not name.endswith(BUFFERS)]),
        "buffers": checksum([x for name, x in state.items() if name.endswith(BUFFERS)]),
        "center": checksum(state.get("center")),
        "probe": state["probe"].tolist(),
        "tally": [round(each - 1, 6) for each in state["tally"].tolist()],
    }


def moments(optimizers):
    return checksum([each.state for each in optimizers])


def _write(kind, batch, **facts):
    event = {"kind": kind, "line": sys._getframe(2).f_lineno, "batch": batch, **facts}
    with open(f"{RANK}.events", "a") as file:
        file.write(json.dumps(event) + "\n")


def value(kind, batch, observed):
    """Records a value that must be exactly the same as under torchrun."""
    _write(kind, batch, value=observed)


def weights(kind, batch, net, *, ema=None, optimizers=(), file=None):
    """Records the model. `ema` is swapped in at this time, and `file` was just written or read."""
    _write(
        kind,
        batch,
        **describe(net),
        trained_entries=batch // WINDOW_BATCHES * WORLD_SIZE,
        ema=ema and describe(ema)["parameters"],
        moments=moments(optimizers),
        file=file,
    )


def _load(path):
    if path.suffix == ".safetensors":
        from safetensors.torch import load_file

        return load_file(path)
    if path.suffix == ".dcp":
        from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

        dcp_to_torch_save(path, "converted")
        path = "converted"
    return torch.load(path, weights_only=False)


def _describe_files():
    files = {}
    for path in map(pathlib.Path, os.listdir()):
        if path.suffix in (".pt", ".safetensors", ".dcp"):
            saved = _load(path)
            if not (isinstance(saved, dict) and "model" in saved):
                saved = {"model": saved, "optimizers": []}
            files[path.name] = dict(describe(saved["model"]), moments=checksum(saved["optimizers"]))
    return files


if __name__ == "__main__":
    print(json.dumps(_describe_files()))
