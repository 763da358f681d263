"""What fragments and wires of low bits cost in loss. Four replicas really train. Run it as root.

quality.py scratch    # the GPT of the examples, against local steps in fp32; and the bytes
quality.py tuning     # the last block of distilgpt2, each replica on another kind of text
"""

from __future__ import annotations

import argparse
import inspect
import os
import pydoc_data.topics
import statistics
import sys
from pathlib import Path
from typing import Any

CHECKOUT = Path(__file__).resolve().parents[3]
for folder in "client/python", "client/python/examples", "tests/bench/links":
    sys.path.insert(0, str(CHECKOUT / folder))

import char_gpt  # noqa: E402
import torch  # noqa: E402
from machines import BUILD, Machines  # noqa: E402
from replicas import run_replicas  # noqa: E402

import weightmesh  # noqa: E402

REPLICAS = 4
SECONDS_MAX = 7200
BLOCKING = ["--local-steps=30"]
STREAMING = [*BLOCKING, "--fragments=10", "--wire=mod4", "--peers=2"]


def from_scratch(arguments: list[str]) -> tuple[float, float]:
    """The test loss after the consensus, and all bytes that a machine has sent."""
    options, texts = char_gpt.parse_options(arguments), char_gpt.read_texts()
    with Machines(REPLICAS, mbit=0) as machines:
        machines.start_daemons()

        def work(k: int) -> float:
            sys.stdout = Path(os.devnull).open("w")  # noqa: SIM115
            char_gpt.RANK, char_gpt.REPLICAS = k, REPLICAS
            os.environ.update(WEIGHTMESH_SOCKET=machines.socket(k), LOCAL_RANK=str(k))
            return float(char_gpt.train("mesh", options, *texts)[0])

        loss = statistics.mean(run_replicas(work, REPLICAS, SECONDS_MAX))
        return loss, statistics.mean(map(machines.sent_bytes, range(REPLICAS)))


def scratch(steps: int, batch: int, seeds: int) -> None:
    # A ring sends this much, without any header.
    model_bytes = 4 * sum(map(torch.numel, char_gpt.GPT().parameters()))
    ddp_bytes = steps * 2 * (REPLICAS - 1) / REPLICAS * model_bytes
    differences = []
    for seed in range(1, seeds + 1):
        common = [f"--steps={steps}", f"--batch={batch}", f"--seed={seed}"]
        streaming, sent = from_scratch(common + STREAMING)
        print(
            f"seed {seed}: {streaming:.4f} with 1/{ddp_bytes / sent:.0f} of DDP's bytes", flush=True
        )
        blocking, _ = from_scratch(common + BLOCKING)
        print(f"seed {seed}: {blocking:.4f} with local steps in fp32", flush=True)
        differences.append(streaming - blocking)
    print(f"difference in the mean: {statistics.mean(differences):+.4f}")


class LastBlock:
    """The blocks before it are frozen, so their output is computed once."""

    LENGTH, TRAINED, TESTED = 32, 64, 16

    def __init__(self) -> None:
        import transformers

        name = "distilbert/distilgpt2"
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        self._gpt = transformers.AutoModel.from_pretrained(name).eval().requires_grad_(False)
        texts = (
            inspect.getsource(argparse),
            " ".join(pydoc_data.topics.topics.values()),
            Path("/usr/share/common-licenses/GPL-3").read_text(),
            Path("/usr/include/stdlib.h").read_text(),
        )
        rows = self.TRAINED + self.TESTED
        cut = [" ".join(text.split())[:30_000] for text in texts]
        tokens = torch.tensor([tokenizer(text).input_ids[: rows * self.LENGTH] for text in cut])
        order = torch.randperm(rows, generator=torch.Generator().manual_seed(1))
        tokens = tokens.view(REPLICAS, rows, self.LENGTH)[:, order]
        self._inputs = [self._gpt(t, output_hidden_states=True).hidden_states[-2] for t in tokens]
        words, self._labels = tokens.unique(return_inverse=True)  # only these can be guessed
        self._head = self._gpt.wte.weight[words]
        self.block = self._gpt.h[-1].requires_grad_()

    def loss(self, kind: int, rows: slice) -> Any:
        output = self.block(self._inputs[kind][rows])
        logits = self._gpt.ln_f(output[0] if isinstance(output, tuple) else output) @ self._head.T
        wanted = self._labels[kind, rows, 1:].flatten()
        return torch.nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), wanted)

    def tune(self, k: int, wire: str | None, socket_path: str) -> float:
        """The loss of this replica's own model on all kinds of text. No wire: it trains alone."""
        optimizer = torch.optim.AdamW(self.block.parameters(), 2e-5, fused=True)
        mesh = wire and weightmesh.Mesh(
            self.block,
            wire,
            replica_name=f"r{k}",
            replicas_min=REPLICAS,
            socket_path=socket_path,
            local_steps=10,
            local_steps_from=0,
            fragments=10,
            peers=2,
            wire=wire,
        )
        for row in torch.randint(self.TRAINED, [120], generator=torch.Generator().manual_seed(k)):
            optimizer.zero_grad()
            self.loss(k, slice(row, row + 1)).backward()
            optimizer.step()
            if mesh:
                mesh.step()
        if mesh:
            mesh.leave()
        with torch.no_grad():
            tested = slice(self.TRAINED, None)
            return float(sum(self.loss(kind, tested) for kind in range(REPLICAS)) / REPLICAS)


def tuning() -> None:
    task, losses = LastBlock(), {}
    with Machines(REPLICAS, mbit=0) as machines:
        machines.start_daemons()
        for wire in None, "fp32", "mod8", "mod4", "int8":

            def work(k: int, wire: str | None = wire) -> float:
                return task.tune(k, wire, machines.socket(k))

            losses[wire] = statistics.mean(run_replicas(work, REPLICAS, SECONDS_MAX))
            share = wire and (losses[None] - losses[wire]) / (losses[None] - losses["fp32"])
            gain = f", {share:.2f} of the gain of fp32" if wire else ""
            print(f"{wire or 'alone'}: loss {losses[wire]:.4f}{gain}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("row", choices=["scratch", "tuning"])
    parser.add_argument("--steps", type=int, default=4000)
    parser.add_argument("--batch", type=int, default=4, help="of each replica")
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    os.environ["WEIGHTMESH_LIBRARY"] = str(BUILD / "lib/libweightmesh.so")
    torch.set_num_threads(1)
    scratch(options.steps, options.batch, options.seeds) if options.row == "scratch" else tuning()


if __name__ == "__main__":
    main()
