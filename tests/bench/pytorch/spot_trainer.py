"""The two scripts of spot.py, which know nothing of weightmesh: a Trainer, and a plain DDP loop.

    spot_trainer.py trainer|plain FOLDER STEPS PASS_SECONDS LOAD_SECONDS

A small network learns to imitate a random one, and a sleep stands in for the GPU. Both scripts save
in FOLDER every 30 s, and resume from there. Each rank appends a line for each micro-batch to a file
in the folder that the variable NOTES names.
"""

import json
import os
import pathlib
import sys
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F

KIND, FOLDER, STEPS = sys.argv[1], pathlib.Path(sys.argv[2]), int(sys.argv[3])
PASS_SECONDS, LOAD_SECONDS = map(float, sys.argv[4:6])
BATCH, PASSES, SAVE_SECONDS = 8, 4, 30
ROWS = STEPS * PASSES * BATCH * int(os.environ["RANKS_MAX"])  # one epoch of the largest world
NOTES = open(f"{os.environ['NOTES']}/{os.getpid()}.notes", "a", buffering=1)  # noqa: SIM115


def note(**fields):
    NOTES.write(json.dumps({"time": time.time(), **fields}) + "\n")


def make_network(seed, width):
    torch.manual_seed(seed)
    layers = torch.nn.Linear(32, width), torch.nn.Linear(width, width), torch.nn.Linear(width, 10)
    return torch.nn.Sequential(layers[0], torch.nn.GELU(), layers[1], torch.nn.GELU(), layers[2])


class Rows(torch.utils.data.Dataset):
    def __init__(self, count, seed):
        self.points = torch.randn(count, 32, generator=torch.Generator().manual_seed(seed))
        self.labels = make_network(1, 32)(4 * self.points).argmax(1)

    def __len__(self):
        return len(self.points)

    def __getitem__(self, row):
        return {"x": self.points[row], "labels": self.labels[row], "row": row}


class Model(torch.nn.Module):
    def __init__(self, read_step):
        super().__init__()
        self.network, self.read_step = make_network(0, 256), read_step

    def forward(self, x, labels, row):
        time.sleep(PASS_SECONDS)
        note(step=self.read_step(), rows=row.tolist())
        return {"loss": F.cross_entropy(self.network(x), labels)}


def train_with_trainer(rows):
    import transformers

    options = transformers.TrainingArguments(
        FOLDER,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        num_train_epochs=1,
        learning_rate=2e-3,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=PASSES,
        save_steps=15,  # they take 30 s with half of the trace's machines
        save_total_limit=2,
    )
    model = Model(lambda: trainer.state.global_step)
    trainer = transformers.Trainer(model, options, train_dataset=rows)
    time.sleep(LOAD_SECONDS)
    whole = [each.parent for each in FOLDER.glob("checkpoint-*/trainer_state.json")]
    last = max(whole, key=lambda each: int(each.name.split("-")[1]), default=None)
    note(start=int(last.name.split("-")[1]) if last else 0)
    trainer.train(last and str(last))
    return model


def train_plainly(rows):
    dist.init_process_group("gloo")
    step, path = 0, FOLDER / "last.pt"
    model = Model(lambda: step)
    optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
    time.sleep(LOAD_SECONDS)
    if path.exists():
        step, weights, moments = torch.load(path)
        model.load_state_dict(weights), optimizer.load_state_dict(moments)
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    note(start=step)
    draw = torch.Generator().manual_seed(step * 1000 + dist.get_rank())
    save_steps = round(SAVE_SECONDS / (PASSES * PASS_SECONDS))
    while True:
        for k in range(PASSES):
            row = torch.randint(len(rows), (BATCH,), generator=draw)
            wrapped.require_backward_grad_sync = k == PASSES - 1
            wrapped(rows.points[row], rows.labels[row], row)["loss"].backward()
        optimizer.step(), optimizer.zero_grad()
        step += 1
        if step % save_steps == 0 and dist.get_rank() == 0:
            torch.save([step, model.state_dict(), optimizer.state_dict()], FOLDER / "next.pt")
            os.replace(FOLDER / "next.pt", path)


FOLDER.mkdir(exist_ok=True)
trained = {"trainer": train_with_trainer, "plain": train_plainly}[KIND](Rows(ROWS, 2))
test = Rows(20_000, 3)
note(loss=F.cross_entropy(trained.network(test.points), test.labels).item(), rows_in_all=ROWS)
