"""A small Llama for worth.py, with the initial weights of torchtitan's debug model.

Its embeddings have a standard deviation of 1, and are not tied to the output layer. So the blocks
begin with little influence, and their matrices must grow far in a few directions. That is the hard
case for an orthogonalized outer step.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional

WIDTH, HIDDEN, HEAD_WIDTH, LAYERS = 256, 768, 16, 2


def _linear(inputs: int, outputs: int, std: float) -> nn.Linear:
    layer = nn.Linear(inputs, outputs, bias=False)
    nn.init.normal_(layer.weight, std=std)
    return layer


def _rotate(x: Tensor) -> Tensor:
    """Rotary position embeddings, for the shape (batch, heads, positions, HEAD_WIDTH)."""
    frequencies = 10_000 ** (-torch.arange(0, HEAD_WIDTH, 2) / HEAD_WIDTH)
    angles = torch.arange(x.size(2))[:, None] * frequencies
    first, second = x.chunk(2, -1)
    cos, sin = angles.cos(), angles.sin()
    return torch.cat([first * cos - second * sin, first * sin + second * cos], -1)


class _Block(nn.Module):
    def __init__(self, depth: int) -> None:
        super().__init__()
        scaled_std = 0.02 / (2 * depth) ** 0.5
        self.attention_norm, self.mlp_norm = nn.RMSNorm(WIDTH), nn.RMSNorm(WIDTH)
        self.qkv, self.project = _linear(WIDTH, 3 * WIDTH, 0.02), _linear(WIDTH, WIDTH, scaled_std)
        self.gate, self.up = _linear(WIDTH, HIDDEN, 0.02), _linear(WIDTH, HIDDEN, scaled_std)
        self.down = _linear(HIDDEN, WIDTH, scaled_std)

    def forward(self, x: Tensor) -> Tensor:
        qkv = self.qkv(self.attention_norm(x)).unflatten(2, (3, -1, HEAD_WIDTH))
        q, k, v = qkv.permute(2, 0, 3, 1, 4)
        heads = functional.scaled_dot_product_attention(_rotate(q), _rotate(k), v, is_causal=True)
        x = x + self.project(heads.transpose(1, 2).flatten(2))
        normed = self.mlp_norm(x)
        return x + self.down(functional.silu(self.gate(normed)) * self.up(normed))


class Llama(nn.Sequential):
    def __init__(self, words: int) -> None:
        super().__init__(
            nn.Embedding(words, WIDTH),
            *(_Block(depth) for depth in range(1, LAYERS + 1)),
            nn.RMSNorm(WIDTH),
            _linear(WIDTH, words, WIDTH**-0.5),
        )

    def forward(self, words: Tensor, following: Tensor) -> Tensor:
        """The mean loss of predicting the following words."""
        return functional.cross_entropy(super().forward(words).flatten(0, 1), following.flatten())
