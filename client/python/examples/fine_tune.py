"""Fine-tunes distilgpt2 on a text, together with a second replica that has another text.

    weightmesh run --replicas 2 fine_tune.py OWN.txt TEST.txt OUTPUT_FOLDER

That prints the line for the second machine. fine_tune_demo.py runs both on one machine.

A *replica* is one copy of the model. After each step the two replicas average their weights, so
each also learns the other's text. The three lines that add weightmesh are marked (1), (2) and (3).
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import weightmesh  # (1)

MODEL = "distilbert/distilgpt2"
STEPS = 8
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def read_tokens(file: Path) -> torch.Tensor:
    """One batch with one sequence: as much of the text as the model can take."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokens = tokenizer.encode(file.read_text().strip(), truncation=True)
    return torch.tensor([tokens], device=DEVICE)


def evaluate(model: torch.nn.Module, tokens: torch.Tensor) -> float:
    """The model's loss on the text."""
    with torch.no_grad():
        return float(model.eval()(tokens, labels=tokens).loss)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("own", type=Path, help="the text to train on")
    parser.add_argument("test", type=Path, help="the text to evaluate on")
    parser.add_argument("output", type=Path, help="the folder for the model and test_loss.json")
    options = parser.parse_args()

    own, test = read_tokens(options.own), read_tokens(options.test)
    model = AutoModelForCausalLM.from_pretrained(MODEL)
    model.to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    mesh = weightmesh.Mesh(model)  # (2) waits for the other replica

    before = evaluate(model, test)
    model.train()
    for step in range(1, STEPS + 1):
        loss = model(own, labels=own).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        mesh.step()  # (3) averages with it
        print(f"{options.own.name}: step {step} of {STEPS}, loss {loss.item():.2f}", flush=True)
    after = evaluate(model, test)

    agreed = mesh.consensus()  # makes both models exactly equal
    model.save_pretrained(options.output)
    (options.output / "test_loss.json").write_text(json.dumps({"before": before, "after": after}))
    if not agreed:
        sys.exit("The replicas did not agree: the saved model is this replica's own.")


if __name__ == "__main__":
    main()
