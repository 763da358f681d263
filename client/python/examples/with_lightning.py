"""A callback that takes a Lightning Trainer into the mesh. Copy MeshCallback into your project.

    client/python/examples/run.sh -n 2 with_lightning.py
"""
import os

import lightning
import torch

import weightmesh
from char_gpt import GPT, LENGTH, draw_batch, read_texts


class MeshCallback(lightning.Callback):
    """Takes the arguments of weightmesh.Mesh. The processes of one Trainer are one replica."""

    def __init__(self, **options):
        self.options = options

    def on_train_start(self, trainer, module):  # a checkpoint has been loaded by now
        self.seen = trainer.global_step
        state = {str(k): config.scheduler for k, config in enumerate(trainer.lr_scheduler_configs)}
        group = torch.distributed.group.WORLD if trainer.world_size > 1 else None
        self.mesh = weightmesh.Mesh(module, state=state, group=group, start_step=self.seen, **self.options)

    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        if trainer.global_step == self.seen:  # the batch has only accumulated gradients
            return
        self.seen = trainer.global_step
        self.mesh.step((outputs or {}).get("loss"))
        if 0 <= trainer.max_steps <= self.mesh.steps:  # a late replica ends with the others
            trainer.should_stop = True

    def on_train_end(self, trainer, module):
        self.mesh.consensus()
        self.mesh.leave()


class Writer(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.gpt = GPT()

    def training_step(self, batch, index):
        return self.gpt(batch[:, :-1].long(), batch[:, 1:].long())

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 5e-3)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def main():
    # Each replica is a Trainer of its own, so Lightning must not see the ranks that run.sh sets.
    rank, replicas = os.environ.pop("RANK", "0"), int(os.environ.pop("WORLD_SIZE", 1))
    os.environ.pop("LOCAL_RANK", None)
    learn, test = read_texts()
    order = torch.Generator()
    order.seed()  # each replica needs its own order of the data
    extracts = learn.unfold(0, LENGTH + 1, LENGTH)
    callback = MeshCallback(run_id="lightning", replica_name=rank, replicas_min=replicas)
    trainer = lightning.Trainer(
        max_steps=40, accumulate_grad_batches=2, callbacks=[callback], devices=1, barebones=True
    )
    model = Writer()
    trainer.fit(model, torch.utils.data.DataLoader(extracts, 6, shuffle=True, generator=order))
    loss = model.gpt(*draw_batch(test, 100, torch.Generator().manual_seed(5))).item()
    print(f"{callback.mesh.steps} steps, test loss {loss:.3f}")


if __name__ == "__main__":
    main()
