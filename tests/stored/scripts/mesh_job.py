"""Trains a small model on two replicas with `weightmesh.Mesh`, and leaves a checkpoint.

Usage: mesh_job.py SOCKET CHECKPOINT auto|fixed|fragments FACTS

A CHECKPOINT that ends in .pt gets a PyTorch module, and any other gets NumPy arrays. FACTS is a
JSON file that gets the values which the script had in memory at the write, so the tests do not
depend on the format to know what to expect. The script runs with every release from 0.2 on.
"""

import concurrent.futures
import inspect
import json
import pathlib
import sys

import numpy

import weightmesh

RUN_ID = "stored"
STEPS = 40
METHODS = {
    "auto": {"local_steps": "auto"},
    "fixed": {"local_steps": 4},
    "fragments": {"local_steps": 4, "fragments": 2},
}


class Momentum:
    """The state of SGD with momentum, for NumPy arrays."""

    def __init__(self):
        self.values = {"velocity": numpy.zeros((3, 4), "f4"), "updates": 0}

    def state_dict(self):
        return self.values

    def load_state_dict(self, values):
        self.values = dict(values)


class Arrays:
    """Moves a matrix towards a constant that differs between the replicas."""

    def __init__(self, seed):
        self.model = {"w": numpy.random.default_rng(seed).normal(size=(3, 4)).astype("f4")}
        self.state = {"optimizer": Momentum()}

    def train(self, target):
        error, values = self.model["w"] - target, self.state["optimizer"].values
        values["velocity"] = 0.5 * values["velocity"] + error
        values["updates"] += 1
        self.model["w"] -= 0.01 * values["velocity"]
        return float((error**2).mean())

    def facts(self):
        return plain({"model": self.model, "optimizer": self.state["optimizer"].values})


class Module:
    """Fits a layer with BatchNorm to a constant, with AdamW and a schedule that warms up."""

    def __init__(self, seed):
        import torch

        torch.manual_seed(seed)
        self.model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))
        optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=8)
        self.state = {"optimizer": optimizer, "schedule": schedule}
        self.batch = torch.arange(20.0).reshape(5, 4).sin()

    def train(self, target):
        self.state["optimizer"].zero_grad()
        loss = (self.model(self.batch) - target).square().mean()
        loss.backward()
        self.state["optimizer"].step()
        self.state["schedule"].step()
        return loss.item()

    def facts(self):
        optimizer = self.state["optimizer"]
        found = {
            "model": self.model.state_dict(),
            "optimizer": optimizer.state_dict()["state"],
            "rate": optimizer.param_groups[0]["lr"],
            "schedule": self.state["schedule"].last_epoch,
        }
        return plain(found)


def plain(values):
    """Returns nested arrays or tensors as they are after a round trip through JSON."""
    return json.loads(json.dumps(values, default=lambda array: array.tolist()))


def new_trainer(checkpoint, seed):
    return (Module if str(checkpoint).endswith(".pt") else Arrays)(seed)


def main(socket, checkpoint, method, facts):
    trainers = [new_trainer(checkpoint, seed=0) for _ in range(2)]
    saves_itself = "checkpoint" in inspect.signature(weightmesh.Mesh).parameters  # from 0.5 on

    def run(k):
        trainer = trainers[k]
        options = {"replica_name": f"r{k}", "replicas_min": 2, "socket_path": socket}
        options.update(METHODS[method], state=trainer.state)
        # Only the first replica's file is kept, because the replicas' optimizers differ.
        path = checkpoint if k == 0 else f"{checkpoint}.other"
        if saves_itself:
            options["checkpoint"] = path
        with weightmesh.Mesh(trainer.model, RUN_ID, **options) as mesh:
            for _ in mesh.until(STEPS):
                mesh.step(trainer.train(target=k + 1))
            if not saves_itself:
                mesh.save(path)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        list(pool.map(run, range(2)))
    pathlib.Path(facts).write_text(json.dumps(trainers[0].facts()) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
