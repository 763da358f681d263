"""Trains a small model for nine steps with the callback for Lightning or for transformers.

Usage: framework_job.py SOCKET lightning|transformers [LAST_STEP]

The checkpoints go to the folder `out`. With LAST_STEP the script sends itself SIGTERM in that step,
so the callback saves and leaves its marker. The script passes no checkpoint to the Trainer, so
only that marker can make it resume. The file notes.json gets the values that the script has seen.
"""

import json
import pathlib
import signal
import sys

import torch

STEPS = 9
SAMPLES = [{"x": torch.arange(4.0).add(k).sin()} for k in range(2 * STEPS)]


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 3)

    def forward(self, x):
        return {"loss": (self.layer(x) - 1).square().mean()}


class Notes:
    """Records the weights and the optimizer's state before the first step and after the last."""

    def __init__(self, last_step):
        self.last_step = last_step
        self.values = {}

    def add(self, moment, step, network, optimizer):
        found = {"model": network.state_dict(), "optimizer": optimizer.state_dict()["state"]}
        if moment == "after" or moment not in self.values:
            text = json.dumps({"step": step, "values": found}, default=lambda x: x.tolist())
            self.values[moment] = json.loads(text)
        if moment == "before" and step == self.last_step:
            signal.raise_signal(signal.SIGTERM)


def with_lightning(options, notes):
    import lightning

    from weightmesh.integrations.lightning import MeshCallback

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = Network()

        def training_step(self, batch):
            notes.add("before", self.global_step + 1, self.network, self.trainer.optimizers[0])
            return self.network(**batch)["loss"]

        def on_train_batch_end(self, *unused):
            notes.add("after", self.global_step, self.network, self.trainer.optimizers[0])

        def on_save_checkpoint(self, checkpoint):
            self.on_train_batch_end()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    trainer = lightning.Trainer(
        accelerator="cpu",
        max_steps=STEPS,
        default_root_dir="out",
        logger=False,
        enable_progress_bar=False,
        callbacks=[MeshCallback(**options)],
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(SAMPLES, batch_size=2))


def with_transformers(options, notes):
    import transformers

    from weightmesh.integrations.transformers import MeshCallback

    class Watch(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, model, optimizer, **unused):
            notes.add("before", state.global_step + 1, model, optimizer)

        def on_step_end(self, args, state, control, model, optimizer, **unused):
            notes.add("after", state.global_step, model, optimizer)

    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        max_steps=STEPS,
        learning_rate=0.01,
        per_device_train_batch_size=2,
        report_to=[],
        disable_tqdm=True,
    )
    callbacks = [Watch(), MeshCallback(**options)]
    transformers.Trainer(Network(), arguments, train_dataset=SAMPLES, callbacks=callbacks).train()


def main(socket, framework, last_step=0):
    notes = Notes(int(last_step))
    options = {"run_id": "stored", "socket_path": socket, "local_steps": "auto"}
    try:
        {"lightning": with_lightning, "transformers": with_transformers}[framework](options, notes)
    finally:
        pathlib.Path("notes.json").write_text(json.dumps(notes.values) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
