"""The data and the small LightningModules for the tests of weightmesh's Lightning callback.

Model records the samples that it has seen and the steps at which it was validated, so that a test
can check what happens after a join or a resume. Each subclass varies one thing.
"""

import lightning
import torch

# With batches of 2 rows an epoch has 19 batches. Accumulating two at a time gives 10 steps.
X = torch.randn(38, 4, generator=torch.Generator().manual_seed(0))


class Model(lightning.LightningModule):
    rate = 0.05

    def __init__(self):
        super().__init__()
        self.backbone, self.head = torch.nn.Linear(4, 4), torch.nn.Linear(4, 1)
        self.seen, self.validated = [], []

    def training_step(self, x, index):
        self.seen += x[:, 0].tolist()
        return (self.head(self.backbone(x)) - x.sum(1, keepdim=True)).square().mean()

    def validation_step(self, x, index):
        self.validated.append(self.global_step)
        self.log("score", 2.0 if self.global_step == 10 else 1.0)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam([p for p in self.parameters() if p.requires_grad], self.rate)
        by_step, by_epoch = (torch.optim.lr_scheduler.StepLR(optimizer, 1, k) for k in (0.99, 0.8))
        return [optimizer], [{"scheduler": by_step, "interval": "step"}, by_epoch]


class Tuned(Model):
    """Trains only the head, as in fine-tuning."""

    def configure_optimizers(self):
        return torch.optim.Adam(self.head.parameters(), 0.05)


class Normalized(Model):
    """Has batch normalization, and so buffers."""

    def __init__(self):
        super().__init__()
        self.backbone = torch.nn.Sequential(self.backbone, torch.nn.BatchNorm1d(4))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.05)


class Reloading(Model):
    """Makes its own data loader, which Lightning can then reload."""

    def train_dataloader(self):
        return torch.utils.data.DataLoader(X, 2)


class Manual(Model):
    """Optimizes manually with two optimizers, so Lightning counts two steps for each batch."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, x, index):
        self.manual_backward(super().training_step(x, index))
        for optimizer in self.optimizers():
            optimizer.step()
            optimizer.zero_grad()

    def configure_optimizers(self):
        return [torch.optim.SGD(part.parameters(), 0.01) for part in (self.backbone, self.head)]
