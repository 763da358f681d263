"""A Lightning Trainer in the mesh. The callback is all that it needs.

    weightmesh run --local 2 with_lightning.py
"""
import os

import lightning
import torch

from char_gpt import GPT, LENGTH, draw_batch, read_texts
from weightmesh.integrations.lightning import MeshCallback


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
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
        os.environ.pop(name, None)
    learn, test = read_texts()
    extracts = learn.unfold(0, LENGTH + 1, LENGTH)
    callback = MeshCallback(local_steps="auto")
    trainer = lightning.Trainer(
        max_steps=40, accumulate_grad_batches=2, callbacks=[callback], devices=1, barebones=True
    )
    torch.manual_seed(1)
    model = Writer()
    trainer.fit(model, torch.utils.data.DataLoader(extracts, 6, shuffle=True))
    loss = model.gpt(*draw_batch(test, 100, torch.Generator().manual_seed(5))).item()
    print(f"{callback.mesh.steps} steps, test loss {loss:.3f}")


if __name__ == "__main__":
    main()
