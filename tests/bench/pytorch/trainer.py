"""One replica of timing.py. A sleep stands for the work of a GPU; the weights and transfers are real.

Usage: trainer.py METHOD RANK WIDTH FOLDER

WIDTH 0 trains the GPT of the examples instead, on the processor and without a sleep.

After each step it appends the time, the bytes sent and the number of replicas to FOLDER/steps-RANK.
"""
import datetime
import pathlib
import socket
import sys
import time

import torch
import torch.distributed as dist

import char_gpt
from machines import address

REPLICAS = 4
LOCAL_STEPS = 30
method, rank, width = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
folder = pathlib.Path(sys.argv[4])
is_local = "local" in method
STEP_SECONDS = 0.2 if width else 0


def loss_of(model):
    if width:
        return model(torch.randn(1, width)).square().mean()
    return model(*torch.randint(char_gpt.SYMBOLS, (2, 12, char_gpt.LENGTH)))


def learn(model, optimizer):
    """The sleep fills the step up. So transfers within backward() or step() overlap with it."""
    end = time.monotonic() + STEP_SECONDS
    optimizer.zero_grad()
    loss_of(model).backward()
    optimizer.step()
    time.sleep(max(end - time.monotonic(), 0))


# Each of the following trains for ever, and yields the number of replicas after a step.


def alone(model, optimizer):
    while True:
        learn(model, optimizer)
        yield REPLICAS


def mesh(model, optimizer):
    import weightmesh

    replica = weightmesh.Mesh(
        model,
        "timing",
        replica_name=f"r{rank}",
        replicas_min=REPLICAS,
        socket_path=folder / f"socket-{rank}",
        wire="int8" if "int8" in method else "fp32",
        **(dict(local_steps=LOCAL_STEPS, local_steps_from=0) if is_local else {}),
    )
    while True:
        learn(model, optimizer)
        done = replica.step()
        yield replica.replicas() if done.arrived == done.segments else 0


def ddp(model, optimizer):
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=REPLICAS)
    yield from alone(torch.nn.parallel.DistributedDataParallel(model), optimizer)


def torchft(model, optimizer):
    import torchft as ft
    from torchft.local_sgd import LocalSGD

    socket.gethostname = lambda: address(rank)  # the namespaces share one host name
    store = dist.TCPStore(address(rank), 0, is_master=True, wait_for_workers=False)
    manager = ft.Manager(
        pg=ft.ProcessGroupGloo(timeout=datetime.timedelta(seconds=5)),  # as the mesh's deadline
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=REPLICAS - 1,
        use_async_quorum=not is_local,
        replica_id=f"r{rank}",
        rank=0,
        world_size=1,
        hostname=address(rank),
        store_addr=address(rank),
        store_port=store.port,
        lighthouse_addr=f"http://{address(0)}:29510",
    )
    if is_local:
        with LocalSGD(manager, model, optimizer, sync_every=LOCAL_STEPS):
            for _ in alone(model, optimizer):
                yield manager.num_participants()
    if method == "torchft-ddp":
        step = 0
        for _ in alone(ft.DistributedDataParallel(manager, model), ft.Optimizer(manager, optimizer)):
            if manager.current_step() > step:  # otherwise torchft has thrown the step away
                step = manager.current_step()
                yield manager.num_participants()
    # The DistributedDataParallel of torchft 0.2.0 can raise AssertionError when a peer dies. So this
    # loop calls the manager itself.
    while True:
        end = time.monotonic() + STEP_SECONDS
        manager.start_quorum()
        optimizer.zero_grad()
        loss_of(model).backward()
        gradients = [value.grad for value in model.parameters()]
        flat = torch.nn.utils.parameters_to_vector(gradients)
        manager.allreduce(flat).wait()
        torch.nn.utils.vector_to_parameters(flat, gradients)
        if manager.should_commit():
            optimizer.step()
            yield manager.num_participants()
        time.sleep(max(end - time.monotonic(), 0))


def hivemind(model, optimizer):
    if not hasattr(torch.jit, "script"):  # hivemind needs it only for layers that are not used here
        torch.jit.script = lambda function: function
    import hivemind as hive

    first = folder / "first-peer"
    while rank and not first.exists():
        time.sleep(0.1)
    table = hive.DHT(
        initial_peers=[first.read_text()] if rank else [],
        host_maddrs=[f"/ip4/{address(rank)}/tcp/0"],
        start=True,
    )
    if not rank:
        (folder / "new").write_text(str(table.get_visible_maddrs()[0]))
        (folder / "new").rename(first)
    optimizer = hive.Optimizer(
        dht=table,
        run_id="timing",
        optimizer=optimizer,
        batch_size_per_step=1,
        target_batch_size=REPLICAS * LOCAL_STEPS,
        use_local_updates=True,
        matchmaking_time=3,
        averaging_timeout=10,
        verbose=True,
    )
    for _ in alone(model, optimizer):
        yield optimizer.tracker.global_progress.num_peers


def main():
    torch.manual_seed(1)
    layers = (torch.nn.Linear(width, width) for _ in range(10))
    model = torch.nn.Sequential(*layers) if width else char_gpt.GPT()
    torch.manual_seed(2 + rank)
    train = {f.__name__: f for f in (alone, mesh, ddp, torchft, hivemind)}[method.split("-")[0]]
    sent = pathlib.Path("/sys/class/net/wire/statistics/tx_bytes")
    with open(folder / f"steps-{rank}", "a", buffering=1) as steps:
        for replicas in train(model, torch.optim.SGD(model.parameters(), lr=0.01)):
            steps.write(f"{time.monotonic()} {int(sent.read_text())} {replicas}\n")


if __name__ == "__main__":
    main()
