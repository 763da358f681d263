"""The training script of the tests that end and restart jobs, in every way to use weightmesh.

Usage: trainers.py WAY FOLDER_OR_URL

WAY is mesh, transformers or lightning, or for unchanged torchrun scripts ddp-plain,
ddp-transformers or ddp-lightning. Checkpoints go to FOLDER_OR_URL. The variable HABITS lists
variations, such as "saves_rarely". Each step raises the weights by about the same amount, so their
mean shows how much training a model has. `note` reports that to the test, through the folder NOTES.
There the file `hold` delays the last step, and `crashK` fails machine K.
"""

import json
import os
import pathlib
import signal
import sys
import time

import torch
import torch.distributed as dist

WAY, OUT = sys.argv[1:3]
NOTES, MACHINE = pathlib.Path(os.environ["NOTES"]), os.environ["MACHINE"]
HABITS = os.environ.get("HABITS", "").split()
STEPS = int(os.environ.get("STEPS", 10**6))
SAVE_STEPS = 20
RATE = 0.01
DATA = [{"x": torch.ones(1)}] * 100


def note(event, value):
    if os.environ.get("LOCAL_RANK", "0") == "0":
        with (NOTES / f"{MACHINE}.notes").open("a") as file:
            print(json.dumps([event, value]), file=file)


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.linspace(-1, 1, 64))
        self.noise = torch.Generator().manual_seed(os.getpid())
        self.step = lambda: 0

    def forward(self, x=None):
        if not self.training:  # the training raises this loss, so the first checkpoint is the best
            return {"loss": self.weight.mean()}
        if (NOTES / f"crash{MACHINE}").exists() and os.environ["LOCAL_RANK"] == "0":
            (NOTES / f"crash{MACHINE}").unlink()
            sys.exit(7)
        note("step", [self.step(), self.weight.mean().item()])
        time.sleep(0.03)
        while self.step() == STEPS - 1 and (NOTES / "hold").exists():
            time.sleep(0.03)
        # Parallel updates get their plain mean, so the result does not depend on the syncs' timing.
        if "has_own_slope" in HABITS:
            return {"loss": -(1 + int(MACHINE) ** 2) * self.weight.sum()}
        return {"loss": -(self.weight * (1 + torch.randn(64, generator=self.noise))).sum()}


def optimizer_of(net):
    return torch.optim.SGD(net.parameters(), RATE, momentum=0.1)


def learn(model, optimizer):
    model()["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()


def with_mesh(net):
    import weightmesh
    from weightmesh._checkpoint import saver

    # Otherwise a refused write would be tried for two minutes.
    vars(sys.modules.get("weightmesh._checkpoint.retries", saver)).update(_OUTAGE_SECONDS_MAX=0)
    optimizer = optimizer_of(net)
    every = {"checkpoint_every": 0.5} if "saves_often" in HABITS else {}
    state = {"optimizer": optimizer}
    with weightmesh.Mesh(
        net, local_steps="auto", state=state, checkpoint=f"{OUT}/run.pt", **every
    ) as mesh:
        net.step = lambda: mesh.steps
        for _ in mesh.until(STEPS):
            learn(net, optimizer)
            mesh.step()


def with_transformers(net):
    import transformers

    options = {"max_steps": STEPS, "save_steps": SAVE_STEPS, "max_grad_norm": 0, "use_cpu": True}
    options.update(report_to=[], disable_tqdm=True, lr_scheduler_type="constant")
    if "saves_rarely" in HABITS:
        options["save_strategy"] = "no"
    if "keeps_best" in HABITS:
        options.update(eval_strategy="steps", eval_steps=SAVE_STEPS, load_best_model_at_end=True)
    arguments = transformers.TrainingArguments(OUT, ddp_find_unused_parameters=False, **options)
    trainer = transformers.Trainer(
        net, arguments, None, DATA, DATA[:16], optimizers=(optimizer_of(net), None)
    )
    trainer.can_return_loss = True  # although the rows have no labels
    if "ddp" not in WAY:
        from weightmesh.integrations.transformers import MeshCallback

        trainer.add_callback(MeshCallback(local_steps="auto"))
    net.step = lambda: trainer.state.global_step
    found = transformers.trainer_utils.get_last_checkpoint(OUT) if "resumes" in HABITS else None
    trainer.train(resume_from_checkpoint=found)
    note("delivered", net.weight.mean().item())


def with_lightning(net):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def training_step(self, batch):
            return self.net()

        def configure_optimizers(self):
            return optimizer_of(net)

    every = 10**7 if "saves_rarely" in HABITS else SAVE_STEPS
    module = Module()
    module.net = net
    callbacks = [
        pl.callbacks.ModelCheckpoint(
            OUT, "own", every_n_train_steps=every, enable_version_counter=False
        )
    ]
    options = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    if "ddp" in WAY:
        options.update(strategy="ddp", num_nodes=int(os.environ["GROUP_WORLD_SIZE"]))
    else:
        from weightmesh.integrations.lightning import MeshCallback

        callbacks.append(MeshCallback(local_steps="auto"))
    trainer = pl.Trainer(
        max_steps=STEPS, accelerator="cpu", devices=1, callbacks=callbacks, **options
    )
    net.step = lambda: trainer.global_step
    found = f"{OUT}/own.ckpt" if "resumes" in HABITS else None
    trainer.fit(module, torch.utils.data.DataLoader(DATA, 8), ckpt_path=found)


def open_checkpoint(path, mode):
    if "://" not in path:
        return open(path, mode)
    import fsspec

    return fsspec.open(path, mode)


def with_plain(net):
    """A plain DDP script. It loads before init_process_group, and keeps its step in a file."""
    optimizer = optimizer_of(net)
    step = 0
    signals = []
    path = f"{OUT}/own{os.environ['RANK']}" if "saves_by_rank" in HABITS else f"{OUT}/own"
    resumes = "never_resumes" not in HABITS or "--resume" in sys.argv
    resume_path = f"{path}.pt" if resumes else f"{path}.pt.not"
    try:
        with open_checkpoint(resume_path, "rb") as file:
            weights, state = torch.load(file)
        net.load_state_dict(weights)
        optimizer.load_state_dict(state)
        with open_checkpoint(f"{path}.json", "r") as file:
            step = json.load(file)
    except FileNotFoundError:
        if "must_resume" in HABITS:
            sys.exit("no checkpoint")
    dist.init_process_group("gloo")
    note("start", [step, int(os.environ["TORCHELASTIC_RESTART_COUNT"])])
    note("place", [dist.get_rank(), dist.get_world_size()])
    if "lacks_data" in HABITS:
        sys.exit("no data")
    if "catches_sigterm" in HABITS:
        signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
    model = torch.nn.parallel.DistributedDataParallel(net)
    net.step = lambda: step
    stops = False
    while step < STEPS and not stops:
        learn(model, optimizer)
        step += 1
        if "catches_sigterm" in HABITS:
            dist.all_reduce(stops := torch.tensor(len(signals)))
        is_due = step % SAVE_STEPS == 0 and "saves_rarely" not in HABITS
        if (is_due or stops) and (dist.get_rank() == 0 or "saves_by_rank" in HABITS):
            draft = path + (".pt" if "://" in path else ".new")
            with open_checkpoint(draft, "wb") as file:
                torch.save((net.state_dict(), optimizer.state_dict()), file)
            with open_checkpoint(f"{path}.json", "w") as file:
                json.dump(step, file)
            if "://" not in path:
                os.replace(draft, f"{path}.pt")
            note("saved", step)
    dist.all_reduce(ranks := torch.tensor(1 << dist.get_rank()))
    note("ranks", ranks.item())
    if "has_own_slope" in HABITS:
        note("delivered", net.eval()()["loss"].item())
    dist.destroy_process_group()


globals()[f"with_{WAY.rpartition('-')[2]}"](Net())
note("returned", True)
