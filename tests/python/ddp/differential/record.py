"""Writes what a rank observes to RANK.events. A copy of this file lies beside each script.

Recording must not cause an average, so it calls neither the model nor `state_dict()`.
As a program, this file describes the models that a job has saved in the current folder.

The differential test runs generated torchrun scripts under real DDP and under `weightmesh run
--ddp`, and compares the results. The scripts call `value` and `weights` for that. `probe`, `tally`
and `center` are the model's tensors with predictable values; see task.py.
"""

import json
import os
import pathlib
import sys

import numpy
import torch
from task import RANK, WINDOW_BATCHES, WORLD_SIZE

BUFFERS = "center", "running_mean", "running_var", "num_batches_tracked"


def _unseen(value):
    """Detaches a parameter by a way that no hook sees, so that a record causes no average."""
    return torch.Tensor.detach(value)


def checksum(value):
    """Returns a checksum of all tensors in nested containers, whatever their order.

    It is linear, so the checksums of zero-padded shards add up to that of the whole tensor.
    """
    if isinstance(value, torch.Tensor):
        bits = _unseen(value).cpu().contiguous().clone().view(-1).view(torch.uint8).numpy()
        return int(bits @ (numpy.arange(1, len(bits) + 1) * 2654435761 % (2**31 - 1)))
    if isinstance(value, dict):
        value = list(value.values())
    return sum(map(checksum, value)) if isinstance(value, (list, tuple)) else 0


def _sum_of(tensors, measure):
    """Measures this rank's part of each tensor, and lists the ranks that hold the other parts.

    A collective here would disturb the script, so runner.py adds up the parts after the job.
    """
    terms = []
    for value in tensors:
        ranks = [RANK]
        if hasattr(value, "placements"):  # a DTensor
            mesh, part = value.device_mesh, value.detach().to_local()
            if value.placements[-1].is_shard():
                ranks = next(x for x in mesh.mesh.view(-1, mesh.size(-1)).tolist() if RANK in x)
            shard_rows = (len(value) + len(ranks) - 1) // len(ranks)
            first = ranks.index(RANK) * shard_rows
            value = part.new_zeros(value.shape)
            value[first : first + len(part)] = part
        terms.append([ranks, measure(value)])
    return {"terms": terms}


def describe(state):
    if isinstance(state, torch.nn.Module):
        state = dict([*state.named_parameters(), *state.named_buffers()])
    state = {name.replace("module.", ""): value for name, value in state.items()}
    return {
        "parameters": _sum_of([x for k, x in state.items() if not k.endswith(BUFFERS)], checksum),
        "buffers": checksum([x for name, x in state.items() if name.endswith(BUFFERS)]),
        "center": checksum(state.get("center")),
        "probe": _sum_of([state["probe"]], torch.Tensor.tolist),
        "tally": _sum_of([_unseen(state["tally"]) - 1], torch.Tensor.tolist),
    }


def moments(optimizers):
    terms = []
    for each in optimizers:
        if hasattr(each, "optim"):  # ZeRO
            ranks = [RANK - each.rank + k for k in range(each.world_size)]
            terms.append([ranks, checksum(each.optim.state)])
        else:
            values = [x for state in each.state.values() for x in state.values()]
            terms += _sum_of(values, checksum)["terms"]
    return {"terms": terms}


def optimizer_progress(optimizers):
    """Changes with each update. It leaves out Lookahead's weights, which an average changes too."""
    states = [state for each in optimizers for state in getattr(each, "optim", each).state.values()]
    values = [value for state in states for name, value in state.items() if name != "slow"]
    return _sum_of(values, checksum)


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
    return torch.load(path, "cpu", weights_only=False)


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
