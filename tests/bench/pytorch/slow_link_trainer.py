"""One replica of slow_link.py. After each step it appends a line of JSON to FOLDER/steps-RANK.

Usage: slow_link_trainer.py ddp|torchft|mesh gpt|large RANK FOLDER

"gpt" really trains, and its learning rate follows the clock. So each method reaches the end of the
schedule after RACE_SECONDS, however many steps it takes. The first line after that has the test
loss. "large" has 100 MB, and a sleep of 100 ms stands for the work of a GPU.
"""

from __future__ import annotations

import datetime
import itertools
import json
import socket
import sys
import time
from pathlib import Path
from typing import Callable

import char_gpt
import torch
import torch.distributed as dist
from machines import address
from resident import daemon_of, resident_bytes
from slow_link import RACE_SECONDS, RACE_STEP_SECONDS, REPLICAS

FRAGMENTS = 10
LARGE_STEPS = 125
GPT_SHAPE = {"width": 128, "layers": 4, "heads": 4}
EXTRACTS = 4  # that a replica reads in a step
RATES = {"ddp": 0.004, "torchft": 0.004, "mesh": 0.004}
PATIENCE = datetime.timedelta(seconds=60)


def fragments_of(model: torch.nn.Module) -> list[torch.nn.Module]:
    """torchft's fragments are whole tensors. Each goes to the fragment that is smallest so far."""
    fragments = [torch.nn.ParameterList() for _ in range(FRAGMENTS)]
    for value in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(fragments, key=lambda each: sum(map(torch.numel, each))).append(value)
    return list(fragments)


def use_torchft(model: torch.nn.Module, optimizer: torch.optim.Optimizer, rank: int) -> object:
    """With the longest delay that it allows. Its quantization needs a GPU."""
    import torchft
    from torchft.local_sgd import DiLoCo

    socket.gethostname = lambda: address(rank)  # the namespaces share one host name
    store = dist.TCPStore(address(rank), 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=PATIENCE),
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=REPLICAS,
        use_async_quorum=False,
        init_sync=False,  # the weights are equal
        replica_id=f"r{rank}",
        rank=0,
        world_size=1,
        hostname=address(rank),
        store_addr=address(rank),
        store_port=store.port,
        lighthouse_addr=f"http://{address(0)}:29510",
    )
    manager.start_quorum()  # waits for the others, as the other methods do before their first step
    fragments = fragments_of(model)
    outer = [torch.optim.SGD(each.parameters(), 0.7, 0.8, nesterov=True) for each in fragments]
    diloco = DiLoCo(manager, fragments, optimizer, outer, sync_every=30, fragment_sync_delay=2)
    return store, diloco.__enter__()


def gpt_learner(model: torch.nn.Module, rank: int) -> Callable[[], float]:
    text, numbers = char_gpt.read_texts()[0], torch.Generator().manual_seed(rank)

    def learn() -> float:
        """The sleep makes a step equally long, however many replicas share a core."""
        end = time.monotonic() + RACE_STEP_SECONDS
        loss = model(*char_gpt.draw_batch(text, EXTRACTS, numbers))
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        time.sleep(max(end - time.monotonic(), 0))
        return float(loss.item())

    return learn


@torch.no_grad()
def loss_on_test_text(model: torch.nn.Module) -> float:
    batch = char_gpt.draw_batch(char_gpt.read_texts()[1], 200, torch.Generator().manual_seed(5))
    return float(model(*batch))


def share_of_race(method: str, began: float) -> float:
    share = torch.tensor(min((time.monotonic() - began) / RACE_SECONDS, 1.0))
    if method == "ddp":  # its replicas stay equal only with one learning rate
        dist.broadcast(share, 0)
    return float(share)


def large_learner(model: torch.nn.Module, rank: int) -> Callable[[], float]:
    def learn() -> float:
        end = time.monotonic() + 0.1
        for value in model.parameters():
            value.detach()[::65536] += 1e-3 * (rank + 1)
        time.sleep(max(end - time.monotonic(), 0))
        return 0

    return learn


def main(method: str, kind: str, rank: int, folder: Path) -> None:
    __import__({"mesh": "weightmesh", "torchft": "torchft.local_sgd"}.get(method, "torch"))
    torch.manual_seed(1)
    large = (torch.randn(2_500_000) for _ in range(FRAGMENTS))
    model = trained = char_gpt.GPT(**GPT_SHAPE) if kind == "gpt" else torch.nn.ParameterList(large)
    optimizer = torch.optim.AdamW(model.parameters(), RATES[method], (0.9, 0.99), weight_decay=0.1)
    before, mesh, daemon = resident_bytes(None), None, None
    if method == "ddp":
        dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=REPLICAS)
        trained = torch.nn.parallel.DistributedDataParallel(model)
    elif method == "torchft":
        _kept = use_torchft(model, optimizer, rank)
    else:
        import weightmesh

        path = f"{folder}/socket-{rank}"
        options = {"replica_name": f"r{rank}", "replicas_min": REPLICAS, "socket_path": path}
        mesh = weightmesh.Mesh(model, "slow-link", local_steps="auto", **options)
        daemon = daemon_of(path)
    learn = (gpt_learner if kind == "gpt" else large_learner)(trained, rank)
    parameters = sum(map(torch.numel, model.parameters()))
    began = time.monotonic()
    test_loss = 0.0
    with (folder / f"steps-{rank}").open("w", buffering=1) as file:
        # A replica of the race trains on until it is killed, because the others may need it.
        for step in itertools.count() if kind == "gpt" else range(LARGE_STEPS):
            share = share_of_race(method, began) if kind == "gpt" else step / LARGE_STEPS
            optimizer.param_groups[0]["lr"] = RATES[method] * char_gpt.learning_rate(share)
            optimizer.zero_grad()
            loss = learn()
            optimizer.step()
            if mesh:
                mesh.step()
            sent = int(Path("/sys/class/net/wire/statistics/tx_bytes").read_text())
            memory = (resident_bytes(daemon) - before) / parameters
            seconds = time.monotonic() - began
            if kind == "gpt" and seconds >= RACE_SECONDS and not test_loss:
                test_loss = loss_on_test_text(model)
            figures = {"seconds": seconds, "loss": loss, "sent": sent, "memory": memory}
            print(json.dumps({**figures, "test_loss": test_loss}), file=file)
    time.sleep(5)  # the others may still need this replica


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), Path(sys.argv[4]))
