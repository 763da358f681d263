"""The model and the data of all generated scripts. A copy of this file lies beside each script.

Trained weights depend on timing, so the model has two parameters whose values are predictable:

- `tally` has an entry for each rank and each window of four batches. Only those batches raise that
  entry, so it shows whether their training is in a model.
- `probe` has a zero gradient. A script shifts it in all weights that it sets by hand, so it shows
  whether a reset has held, and whether temporary weights have leaked into the training.
"""

import os

import torch
from torch import nn

RANK, WORLD_SIZE = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
DEVICE = os.environ.get("DEVICE", "cpu")
WIDTH, WINDOWS, WINDOW_BATCHES = 12, 12, 4


class Net(nn.Module):
    """The buffer `center` is drawn from the first batch, and follows the data at `center_rate`."""

    def __init__(self, depth=1, batch_norm=False, center_rate=None):
        super().__init__()
        self.tally = nn.Parameter(torch.ones(WINDOWS * WORLD_SIZE))
        self.probe = nn.Parameter(torch.ones(8))
        self.body = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(depth)))
        self.norm = nn.BatchNorm1d(WIDTH) if batch_norm else nn.Identity()
        self.head = nn.Linear(WIDTH, 4)
        self.center_rate = center_rate
        self.register_buffer("center", None if center_rate is None else torch.zeros(WIDTH))
        self.to(DEVICE)

    def forward(self, inputs, batch=0):
        """Returns the logits, and an auxiliary loss."""
        if self.center is not None:
            if self.training:
                self.center.lerp_(inputs.mean(0), self.center_rate if self.center.any() else 1.0)
            inputs = inputs - self.center
        entry = self.tally[batch // WINDOW_BATCHES * WORLD_SIZE + RANK]
        return self.head(self.norm(self.body(inputs)).tanh()), 0 * self.probe.sum() - entry

    @torch.no_grad()
    def reset_parameters(self):
        for layer in [*self.body, self.head]:
            layer.reset_parameters()
        self.tally.fill_(1)
        self.probe.fill_(2)


def backend():
    if DEVICE == "cpu":
        return "gloo"
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    return "cpu:gloo,cuda:nccl"


def dataset(size):
    return torch.randn(size, WIDTH, generator=torch.Generator().manual_seed(size)).to(DEVICE)


def loss_of(model, inputs, batch):
    logits, auxiliary_loss = model(inputs, batch)
    return nn.functional.cross_entropy(logits, inputs[:, :4].argmax(1)) + auxiliary_loss


def metric(place, batch, size=1):
    """Returns an input for a collective. It differs by place, batch and rank, and sums exactly."""
    return (torch.arange(size) % 251 + 10_000 * place + 100 * batch + RANK).float()
