"""Prints the table of LOSS.md: test loss and bytes at equal steps and total batch.

Run it as root. Each replica has a daemon in a network namespace.
"""

from __future__ import annotations

import argparse
import functools
import os
import statistics
import sys
from pathlib import Path
from typing import Any, Callable, NamedTuple

CHECKOUT = Path(__file__).resolve().parents[3]
for folder in "client/python", "client/python/examples", "tests/bench/links":
    sys.path.insert(0, str(CHECKOUT / folder))

import char_gpt  # noqa: E402
import torch  # noqa: E402
from machines import BUILD, Machines  # noqa: E402
from replicas import run_replicas  # noqa: E402

import weightmesh  # noqa: E402

CONTEXT = 8  # letters from which the model guesses the next
BATCH = 256  # of all replicas together
TESTED = 20_000
SECONDS_MAX = 3600
MODES: dict[str, dict[str, Any]] = {
    "default mode": {},
    "streaming": {"local_steps": 30, "fragments": 10, "wire": "mod4", "peers": 2},
}


class Task(NamedTuple):
    texts: Any
    steps: int
    rate: float
    seed: int


class Result(NamedTuple):
    loss: float
    sent_bytes: float  # by one replica


def make_model(seed: int) -> torch.nn.Module:
    torch.manual_seed(seed)
    return torch.nn.Sequential(
        torch.nn.Embedding(char_gpt.SYMBOLS, 16),
        torch.nn.Flatten(),
        torch.nn.Linear(16 * CONTEXT, 128),
        torch.nn.GELU(),
        torch.nn.Linear(128, char_gpt.SYMBOLS),
    )


def loss_at(model: torch.nn.Module, text: Any, begins: Any) -> Any:
    letters = text[begins + torch.arange(CONTEXT + 1)].long()
    return torch.nn.functional.cross_entropy(model(letters[:, :-1]), letters[:, -1])


def train(task: Task, share: slice, join: Callable[[torch.nn.Module], Any] | None) -> float:
    """The test loss. All replicas draw the same batches, and each learns from its `share`."""
    (learn, test), model = task.texts, make_model(task.seed)
    optimizer = torch.optim.AdamW(model.parameters(), task.rate, (0.9, 0.99), weight_decay=0.1)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: char_gpt.learning_rate(step / task.steps)
    )
    numbers = torch.Generator().manual_seed(task.seed)
    mesh = join(model) if join else None
    for _ in range(task.steps):
        begins = torch.randint(len(learn) - CONTEXT, (BATCH, 1), generator=numbers)
        optimizer.zero_grad()
        loss_at(model, learn, begins[share]).backward()
        optimizer.step()
        schedule.step()
        if mesh:
            mesh.step()
    if mesh:
        if not mesh.consensus():
            raise RuntimeError("the replicas did not agree")
        mesh.leave()
    with torch.no_grad():
        begins = torch.linspace(0, len(test) - CONTEXT - 1, TESTED).long()[:, None]
        return float(loss_at(model, test, begins))


@functools.lru_cache(None)
def alone(task: Task) -> float:
    return run_replicas(lambda _: train(task, slice(None), None), 1, SECONDS_MAX)[0]


def as_ddp(task: Task, count: int) -> Result:
    """The mean of the replicas' gradients is that of the whole batch, so one process computes DDP's
    result. The bytes are those of a ring all-reduce, without any header."""
    model_bytes = 4 * sum(map(torch.numel, make_model(task.seed).parameters()))
    return Result(alone(task), task.steps * 2 * (count - 1) / count * model_bytes)


def in_mesh(task: Task, mode: str, machines: Machines) -> Result:
    count = machines.count
    run_id = f"{list(MODES).index(mode)}-{task.rate}-{task.seed}"

    def work(k: int) -> float:
        os.environ.update(WEIGHTMESH_SOCKET=machines.socket(k), LOCAL_RANK=str(k))
        options = {"replicas_min": count, **MODES[mode]}
        return train(task, slice(k, None, count), lambda m: weightmesh.Mesh(m, run_id, **options))

    before = sum(map(machines.sent_bytes, range(count)))
    loss = statistics.mean(run_replicas(work, count, SECONDS_MAX))
    return Result(loss, (sum(map(machines.sent_bytes, range(count))) - before) / count)


def best_cell(run: Callable[[Task], Result], tasks: list[Task], seeds: int) -> str:
    """The first seed chooses among the rates of `tasks`, and the others run at that rate."""
    tried = [(run(task), task) for task in tasks]
    first, best = min(tried, key=lambda pair: pair[0].loss)
    results = [first, *(run(best._replace(seed=seed)) for seed in range(2, seeds + 1))]
    loss, sent_bytes = map(statistics.mean, zip(*results))
    return f"{loss:.3f} at {best.rate:g} | {sent_bytes / 1e6:.3g}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--replicas", nargs="+", type=int, default=[2, 4, 16])
    parser.add_argument("--rates", nargs="+", type=float, default=[0.02, 0.04])
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--seeds", type=int, default=1)
    options = parser.parse_args()
    if any(count < 2 or BATCH % count for count in options.replicas):
        parser.error(f"--replicas takes divisors of {BATCH}, from 2 on")
    os.environ["WEIGHTMESH_LIBRARY"] = str(BUILD / "lib/libweightmesh.so")
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)], 1).step()  # its slow imports happen once, before the forks
    texts = tuple(char_gpt.read_texts())
    tasks = [Task(texts, options.steps, rate, 1) for rate in options.rates]
    print("| replicas | " + " | ".join(f"{name}: loss | MB" for name in ("DDP", *MODES)) + " |")
    print("|---" * (3 + 2 * len(MODES)) + "|", flush=True)
    for count in options.replicas:
        with Machines(count, mbit=0) as machines:
            machines.start_daemons()
            runs: list[Callable[[Task], Result]] = [
                functools.partial(as_ddp, count=count),
                *(functools.partial(in_mesh, mode=mode, machines=machines) for mode in MODES),
            ]
            cells = [best_cell(run, tasks, options.seeds) for run in runs]
        print(f"| {count} | " + " | ".join(cells) + " |", flush=True)


if __name__ == "__main__":
    main()
