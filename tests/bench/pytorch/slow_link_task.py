"""The model and data that all methods of slow_link.py train: guess a letter from the last eight.

slow_link.py is the benchmark that compares training methods on slow links. The text is the source
of Python's standard library, and every tenth file is held out for the test. The link's bandwidth
is derived from the model's size, so that this small model can stand for a large one.
"""

from __future__ import annotations

import math
import sysconfig
import time
from dataclasses import dataclass
from pathlib import Path
from collections.abc import Sequence

import torch
from torch import nn

LEARNING_RATE = 0.005
_BATCH = 256  # the batch size of all machines together
_CONTEXT = 8
_WIDTH = 1024
_TEST_LETTERS = 20_000
_CURVE_LETTERS = 5_000
_CURVE_POINTS = 20

Snapshots = list[tuple[float, torch.Tensor]]  # seconds, and all weights


@dataclass(frozen=True)
class Workload:
    machines: int = 16
    steps: int = 800
    step_seconds: float = 0.25  # a sleep fills each step up to this, and stands for the GPU
    bits: float = 0.32  # the link's bandwidth in each direction, per weight and step
    seed: int = 1

    @property
    def seconds(self) -> float:
        return self.steps * self.step_seconds


def schedule(progress: float) -> float:
    """The factor of the learning rate at that fraction of the run: a warm-up, then cosine decay."""
    return min(0.01 + 16 * progress, 0.55 + 0.45 * math.cos(math.pi * min(progress, 1)))


def sleep_until(moment: float) -> None:
    time.sleep(max(moment - time.monotonic(), 0))


class Task:
    """The model with its optimizer and its texts. Snapshots are judged after the run."""

    def __init__(self, workload: Workload, learning_rate: float = LEARNING_RATE) -> None:
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        torch.manual_seed(workload.seed)
        self.workload = workload
        self.model: nn.Module = nn.Sequential(
            nn.Embedding(128, 16),
            nn.Flatten(),
            nn.Linear(16 * _CONTEXT, _WIDTH),
            nn.GELU(),
            nn.Linear(_WIDTH, _WIDTH),
            nn.GELU(),
            nn.Linear(_WIDTH, 128),
        )
        self.optimizer = torch.optim.AdamW(
            self.model.parameters(), learning_rate, (0.9, 0.99), weight_decay=0.1, fused=True
        )
        self.mbit = workload.bits * len(self.weights()) / workload.step_seconds / 1e6
        self.snapshots: Snapshots = [(0, self.weights())]
        files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        self._text = _read([file for k, file in enumerate(files) if k % 10])
        self._test = _draw(_read(files[::10]), _TEST_LETTERS, seed=5)

    def draw(self, step: int, batches: int = 1) -> torch.Tensor:
        return _draw(self._text, batches * _BATCH, 10**6 * self.workload.seed + step)

    def backward(self, step: int, rank: int | None, batches: int = 1) -> torch.Tensor:
        """Sets the gradients by a machine's share of `batches` batches, and returns its loss. None
        takes all shares."""
        letters = self.draw(step, batches)
        share = letters if rank is None else letters[rank :: self.workload.machines]
        self.optimizer.zero_grad()
        torch.autograd.backward(loss := self._loss(share))
        return loss.detach()

    def weights(self) -> torch.Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    def snapshot_if_due(self, seconds: float) -> None:
        interval = self.workload.seconds / _CURVE_POINTS
        if seconds // interval > self.snapshots[-1][0] // interval:
            self.snapshots.append((seconds, self.weights()))

    def test_loss(self, weights: torch.Tensor, letters: int = _TEST_LETTERS) -> float:
        """Loads `weights` into the model, where they stay, and returns the test loss."""
        nn.utils.vector_to_parameters(weights, self.model.parameters())
        with torch.no_grad():
            losses = [float(self._loss(part)) for part in self._test[:letters].split(1000)]
        return round(sum(losses) / len(losses), 4)

    def curve(self, snapshots: Snapshots) -> list[tuple[float, float]]:
        return [(round(at, 1), self.test_loss(each, _CURVE_LETTERS)) for at, each in snapshots]

    def _loss(self, letters: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(self.model(letters[:, :-1]), letters[:, -1])


def _read(files: Sequence[Path]) -> torch.Tensor:
    text = bytearray().join(file.read_bytes() for file in files)
    return torch.frombuffer(text.translate(None, bytes(range(128, 256))), dtype=torch.uint8)


def _draw(text: torch.Tensor, count: int, seed: int) -> torch.Tensor:
    numbers = torch.Generator().manual_seed(seed)
    starts = torch.randint(len(text) - _CONTEXT, (count, 1), generator=numbers)
    return text[starts + torch.arange(_CONTEXT + 1)].long()
