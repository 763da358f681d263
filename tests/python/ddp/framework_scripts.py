"""Ordinary torchrun scripts with transformers and Lightning, for tests of `weightmesh run --ddp`.

Arguments: the framework, and optionally a checkpoint to resume from. Both scripts fit a linear
model. `note` records values for the test to compare between ranks. The scripts train slowly until
the test creates the file `hurry`, so that it has time to inject a fault.
"""

import importlib
import os
import sys
import time

import torch
from plain_scripts import RANK, SIZE, digest, has_flag, note

EPOCHS, EPOCH_STEPS = 8, 40
torch.manual_seed(0)
POINTS = torch.randn(EPOCH_STEPS * 4 * SIZE, 8)
ROWS = [{"x": x, "labels": x.sum(0, keepdim=True), "number": k} for k, x in enumerate(POINTS)]


def callbacks(framework):
    """Returns weightmesh's callback if the script runs without --ddp, which then needs it."""
    if "RANK" in os.environ:
        return []
    module = importlib.import_module(f"weightmesh.integrations.{framework}")
    return [module.MeshCallback(local_steps="auto")]


def note_step(step, optimizer, numbers):
    note("step", [step, optimizer.param_groups[0]["lr"], numbers.tolist()])
    time.sleep(0 if has_flag("hurry") else 0.4)


def with_transformers(checkpoint=None):
    import transformers

    class Model(torch.nn.Linear):
        def forward(self, x, labels, number, **counts):
            if self.training:
                note_step(trainer.state.global_step, trainer.optimizer, number)
            errors = (super().forward(x) - labels).square()
            self.label_count = counts.get("num_items_in_batch", len(x))
            return {"loss": errors.sum() / self.label_count}

    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=4,
        learning_rate=0.05,
        logging_steps=7,
        eval_strategy="epoch",
        save_strategy="epoch",
        metric_for_best_model="loss",
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
    )
    if SIZE > 1:
        torch.distributed.broadcast_object_list(name := [time.time() if RANK == 0 else None])
        note("name", name)
    parts = Model(8, 1), arguments, None, ROWS, ROWS[:16]
    trainer = transformers.Trainer(*parts, callbacks=callbacks("transformers"))
    trainer.floating_point_ops = lambda inputs: 10**RANK
    trainer.train(checkpoint)
    note("operations", trainer.state.total_flos)
    # Only half of rank 0's labels count, so an evaluation must sum the counts of all machines.
    ignored = {**ROWS[0], "labels": torch.tensor([-100.0])}
    trainer.evaluate([ignored] * 4 + ROWS[: 8 * SIZE - 4])
    note("evaluated labels", int(trainer.model.label_count))
    return trainer.model, trainer.state.global_step, trainer.evaluate()["eval_loss"]


def with_lightning(checkpoint=None):
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(8, 1)
            self.register_buffer("beyond_a_collective", torch.zeros(5 << 20), persistent=False)

        def loss(self, batch):
            return (self.layer(batch["x"]) - batch["labels"]).square().mean()

        def training_step(self, batch):
            note_step(self.global_step, self.optimizers(), batch["number"])
            self.log("train_loss", loss := self.loss(batch))
            return loss

        def validation_step(self, batch):
            self.log("loss", self.loss(batch), sync_dist=True, batch_size=4)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.05)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)]

    saver = lightning.pytorch.callbacks.ModelCheckpoint(monitor="loss")
    trainer = lightning.Trainer(
        logger=SIZE > 1,
        accelerator="cpu",
        strategy="ddp" if SIZE > 1 else "auto",
        num_nodes=SIZE,
        max_epochs=EPOCHS,
        max_time={"hours": 1},  # a broadcast in each step
        callbacks=[saver, *callbacks("lightning")],
        enable_progress_bar=False,
    )
    model, loaders = Model(), [torch.utils.data.DataLoader(rows, 4) for rows in (ROWS, ROWS[:16])]
    trainer.fit(model, *loaders, ckpt_path=checkpoint)
    note("name", trainer.checkpoint_callback.dirpath)
    return model, trainer.global_step, trainer.validate(model, loaders[1])[0]["loss"]


if __name__ == "__main__":
    model, step, loss = globals()[f"with_{sys.argv[1]}"](*sys.argv[2:])
    note("last", [digest(model.parameters()), step, loss])
