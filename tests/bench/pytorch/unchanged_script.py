"""The task of slow_link.py as torchrun scripts, which know nothing of the product.

Usage: unchanged_script.py loop|fsdp|trainer WORKLOAD_JSON FOLDER. Each rank prints JSON figures.

slow_link_unchanged.py runs these under `weightmesh run --ddp` on slow links: a plain DDP loop, the
same loop with FSDP2, and a Hugging Face Trainer. A sleep fills each step up to the workload's step
time, in place of a GPU's work.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from slow_link_task import LEARNING_RATE, Task, Workload, schedule, sleep_until

_LOGGED_STEPS = 10
# When the first layer began each pass. The sleep counts from there, so that it hides no sync.
_passes: list[float] = []


def loop(task: Task, folder: Path, is_sharded: bool = False) -> dict[str, float]:
    workload = task.workload
    waits = []
    dist.init_process_group("gloo")
    module = task.model
    task.workload = replace(workload, machines=dist.get_world_size())
    if is_sharded:
        from torch.distributed.fsdp import fully_shard

        fully_shard(module, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
        task.optimizer.param_groups[0]["params"] = list(module.parameters())
    else:
        task.model = torch.nn.parallel.DistributedDataParallel(module)
    rates = torch.optim.lr_scheduler.LambdaLR(
        task.optimizer, lambda step: schedule(step / workload.steps)
    )
    for step in range(workload.steps):
        loss = task.backward(step, dist.get_rank())
        task.optimizer.step()
        rates.step()
        sleep_until(_passes[-1] + workload.step_seconds)
        if step % _LOGGED_STEPS == _LOGGED_STEPS - 1:
            asked = time.monotonic()
            dist.all_reduce(loss)
            waits.append(time.monotonic() - asked)
    state = {k: x.full_tensor() for k, x in module.state_dict().items()} if is_sharded else None
    if dist.get_rank() == 0:
        torch.save(state or module.state_dict(), folder / "model.pt")
    dist.destroy_process_group()
    return {"seconds": time.monotonic() - _passes[0], "all_reduce": statistics.median(waits)}


def trainer(task: Task, folder: Path) -> dict[str, float]:
    import transformers

    class Model(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = task.model

        def forward(
            self, input_ids: torch.Tensor, labels: torch.Tensor, **counts: Any
        ) -> dict[str, torch.Tensor]:
            sums = torch.nn.functional.cross_entropy(
                self.layers(input_ids), labels, reduction="sum"
            )
            return {"loss": sums / counts["num_items_in_batch"]}

    class Pause(transformers.TrainerCallback):
        def on_optimizer_step(self, *unused: object, **unused_too: object) -> None:
            sleep_until(_passes[-1] + task.workload.step_seconds)

    arguments = transformers.TrainingArguments(
        str(folder / "out"),
        use_cpu=True,
        max_steps=task.workload.steps,
        learning_rate=LEARNING_RATE,
        logging_steps=_LOGGED_STEPS,
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
    )
    rows = [{"input_ids": x[:-1], "labels": x[-1]} for x in task.draw(0, batches=100)]
    transformers.Trainer(Model(), arguments, train_dataset=rows, callbacks=[Pause()]).train()
    return {"seconds": time.monotonic() - _passes[0]}


if __name__ == "__main__":
    name, fields, path = sys.argv[1:]
    own = Task(Workload(**json.loads(fields)))
    next(own.model.children()).register_forward_pre_hook(
        lambda *_: _passes.append(time.monotonic())
    )
    scripts = {"loop": loop, "fsdp": partial(loop, is_sharded=True), "trainer": trainer}
    sys.stdout.write(json.dumps(scripts[name](own, Path(path))) + "\n")
