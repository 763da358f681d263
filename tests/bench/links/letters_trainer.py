"""The trainer of share_scenarios.py: `letters_trainer.py SEED`. It prints the final test loss.

The model guesses a letter from the eight before it. The benchmark checks that a machine on a very
slow link does not harm the loss. Such a machine takes part in only a fraction of the exchanges, its
*share*. With 3 MB, the model is large enough for that to happen.
"""

from __future__ import annotations

import sys
from pathlib import Path

import torch
from torch import nn

import weightmesh

sys.path.append(str(Path(__file__).resolve().parents[3] / "client/python/examples"))

import char_gpt

_CONTEXT = 8
_STEPS = 3000
_BATCH = 32
_RATE = 0.004
_TESTED = 20_000  # the number of examples in the test
# A share is at least one segment (slice of the model) per round. By default so small a model would
# have only two segments, so 32 are asked for.
_STREAMING = {"local_steps": 30, "fragments": 10, "wire": "mod4", "peers": 2, "segments": 32}


def _loss(
    model: nn.Module, text: torch.Tensor, count: int, generator: torch.Generator
) -> torch.Tensor:
    begins = torch.randint(len(text) - _CONTEXT, (count, 1), generator=generator)
    letters = text[begins + torch.arange(_CONTEXT + 1)].long()
    return nn.functional.cross_entropy(model(letters[:, :-1]), letters[:, -1])


def main(seed: int) -> None:
    learn, test = char_gpt.read_texts()
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Embedding(char_gpt.SYMBOLS, 32),
        nn.Flatten(),
        nn.Linear(32 * _CONTEXT, 2048),
        nn.GELU(),
        nn.Linear(2048, char_gpt.SYMBOLS),
    )
    optimizer = torch.optim.AdamW(model.parameters(), _RATE, (0.9, 0.99), weight_decay=0.1)
    generator = torch.Generator().manual_seed(seed)
    with weightmesh.Mesh(model, **_STREAMING) as mesh:
        for step in range(_STEPS):
            optimizer.param_groups[0]["lr"] = _RATE * char_gpt.learning_rate(step / _STEPS)
            optimizer.zero_grad()
            _loss(model, learn, _BATCH, generator).backward()
            optimizer.step()
            mesh.step()
        if not mesh.consensus():
            sys.exit("the replicas did not agree")
    with torch.no_grad():
        print(float(_loss(model, test, _TESTED, torch.Generator().manual_seed(1000))))


if __name__ == "__main__":
    main(int(sys.argv[1]))
