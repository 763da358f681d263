"""Ordinary torchrun scripts with FSDP2. The arguments name functions, which run in turn.

The tests run them under `weightmesh run --ddp`, which keeps shards within a machine and syncs the
weights between machines. A script asserts what it can by itself. It records the rest with `note`,
for the test to compare between ranks; a `digest` is a checksum of a model.
"""

import contextlib
import datetime
import gc
import logging
import os
import sys
import time
import warnings

import torch
import torch.distributed._functional_collectives as functional
from ddp.plain_scripts import RANK, SIZE, digest, has_flag, note
from torch import distributed as dist
from torch import nn
from torch.distributed import checkpoint, fsdp
from torch.distributed._composable.replicate_with_fsdp import replicate
from torch.distributed.tensor import Replicate, Shard, distribute_tensor, parallel

LOCAL_SIZE = int(os.environ["LOCAL_WORLD_SIZE"])
MACHINES = SIZE // LOCAL_SIZE


def make_mesh(**sizes):
    return dist.init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes))


def build(seed=0):
    """The last layer has one row, so most ranks have no part of it."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(SIZE, 16), nn.Tanh(), nn.Linear(16, 7), nn.Linear(7, 1))


def shard(net, mesh=None, apply=fsdp.fully_shard):
    for part in net[0], net:
        apply(part, mesh=mesh or make_mesh(world=SIZE))
    return net


def with_tensor_parallelism(net, **sizes):
    mesh = make_mesh(**sizes, tensor=2)
    plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
    return shard(parallel.parallelize_module(net, mesh["tensor"], plan), mesh[tuple(sizes)])


LAYOUTS = {
    "FSDP2": shard,
    "HSDP": lambda net: shard(net, make_mesh(copies=MACHINES, shards=LOCAL_SIZE)),
    "local copies": lambda net: shard(net, make_mesh(copies=2 * MACHINES, shards=LOCAL_SIZE // 2)),
    "replicate": lambda net: shard(net, apply=replicate),
    "FSDP2 and TP": lambda net: with_tensor_parallelism(net, shards=SIZE // 2),
    "HSDP and TP": lambda x: with_tensor_parallelism(x, copies=MACHINES, shards=LOCAL_SIZE // 2),
}


def loss_of(net, source=RANK // LOCAL_SIZE):
    """Each machine sees only its own input, so only a shared model knows all of them."""
    return (
        (net(3 * torch.eye(SIZE)[source] + torch.randn(4, 1) / 100) - (-1) ** source)
        .square()
        .mean()
    )


def train(net, steps, optimizer=None):
    optimizer = optimizer or torch.optim.SGD(net.parameters(), 0.02, foreach=False)
    for _ in range(steps):
        optimizer.zero_grad()
        loss_of(net).backward()
        optimizer.step()
        time.sleep(0.005)


def gathered(net):
    return {name: value.full_tensor() for name, value in net.state_dict().items()}


def note_result(name, net):
    (plain := build()).load_state_dict(state := gathered(net))
    note(name, [digest(state.values()), max(loss_of(plain, k).item() for k in range(MACHINES))])


def layouts():
    """For each way to shard, notes the gradient's scale against a plain model, and then trains."""
    for name, apply in LAYOUTS.items():
        net, plain = apply(build()), build()
        optimizer = torch.optim.SGD(net.parameters(), 0.02, foreach=False)
        plain(torch.ones(1, SIZE)).sum().backward()
        # The ratio must be 1 by default, the data-parallel size for a sum, and 1 for its mean.
        for factor in None, 1.0, float(SIZE // 2 if "TP" in name else SIZE):
            for part in (net[0], net) if factor else ():
                part.set_gradient_divide_factor(factor)
                part.set_force_sum_reduction_for_comms(True)
            optimizer.zero_grad()
            net(torch.ones(1, SIZE)).sum().backward()
            ratio = net[0].weight.grad.full_tensor().norm() / plain[0].weight.grad.norm()
            note(f"gradient of {name}", round(ratio.item(), 3))
        train(net, 24, optimizer)
        note_result(name, net)
        del net, part, optimizer


def compiled():
    (net := build())[0].compile(backend="aot_eager")
    train(torch.compile(shard(net), backend="aot_eager"), 24)
    note_result("compiled", net)


def skips_alone():
    """It accumulates, and clears gradients after a forward pass. One machine skips an update."""
    net = shard(build())
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    for step in range(24):
        loss = loss_of(net)
        optimizer.zero_grad(set_to_none=step % 2 == 0)
        loss.backward()
        loss_of(net).backward()
        if step not in (5, 10) or RANK < LOCAL_SIZE:
            optimizer.step()
        dist.all_reduce(loss.detach())
    note_result("skips_alone", net)


def takes_turns():
    """Each model is frozen while the other trains. The script also survives an error in a pass."""
    nets = shard(build()), shard(build())
    optimizers = [torch.optim.SGD(each.parameters(), 0.02) for each in nets]
    for turn in [0, 1] * 30:
        nets[turn].requires_grad_()
        nets[1 - turn].requires_grad_(False)
        train(nets[turn], 1, optimizers[turn])
    with contextlib.suppress(RuntimeError):
        nets[0](torch.ones(1, SIZE + 1))
    nets[0].reset_iter_state()
    note_result("takes_turns", nets[1])


def thaws():
    """Unfreezes a layer in mid-training. The machines also begin with different weights."""
    net = shard(build(seed=RANK // LOCAL_SIZE))
    optimizer = torch.optim.SGD(net.parameters(), 0.02)
    train(net, 2, optimizer)
    (plain := build()).load_state_dict(gathered(net))
    plain[0].requires_grad_(False)
    net = shard(plain)
    train(net, 2, optimizer := torch.optim.SGD(net.parameters(), 0.02))
    net[0].requires_grad_()
    train(net, 24, optimizer)
    note_result("thaws", net)


def saves_alone():
    """Rank 0 wants an average while its neighbours go on into each kind of collective."""
    net = shard(build())
    optimizer = torch.optim.SGD(net.parameters(), 0.02)
    for wait in (
        lambda: net[0].weight.grad.norm().full_tensor(),
        lambda: net[0].weight.full_tensor(),
        torch.no_grad()(lambda: loss_of(net)),
    ):
        train(net, 8, optimizer)
        if RANK == 0:
            torch.save(net.state_dict(), "shards.pt")
        wait()
    note_result("saves_alone", net)


def interface(device="cpu"):
    """Checks less common parts of the process group's API, such as futures and split groups."""

    def own(size=1):
        return torch.full([size], RANK + 1.0, device=device)

    world, ranks = dist.group.WORLD, [k + 1.0 for k in range(SIZE)]
    work = dist.all_reduce(value := own(), async_op=True)
    assert isinstance(work, dist.Work) and work.wait(datetime.timedelta(seconds=60))
    assert work.get_future().wait()[0].item() == value.item() == sum(ranks)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)
        assert functional.all_gather_tensor(own(), 0, world).tolist() == ranks
        assert functional.reduce_scatter_tensor(own(SIZE), "sum", 0, world).item() == sum(ranks)
    with dist._coalescing_manager(device=value.device):
        dist.all_reduce(first := own())
        dist.all_reduce(second := own(2))
    assert first.tolist() + second.tolist() == [sum(ranks)] * 3
    assert world._get_backend(value.device).size() == SIZE
    if SIZE > 1:  # PyTorch 2.11 crashes on this call in a world of one GPU
        machines = torch.arange(SIZE).view(MACHINES, -1)
        dist.all_reduce(value := own(), group=dist.split_group(split_ranks=machines.tolist()))
        assert value.item() == (machines[RANK // LOCAL_SIZE] + 1).sum()
    note("interface", dist.get_backend_config())


def axes():
    """Checks collectives along the mesh's dimension that spans the machines."""
    mesh = make_mesh(copies=MACHINES, shards=LOCAL_SIZE)
    members, group = list(range(RANK % LOCAL_SIZE, SIZE, LOCAL_SIZE)), mesh.get_group("copies")
    dist.all_reduce(value := torch.full([1 + RANK % LOCAL_SIZE], RANK), group=group)
    assert set(value.tolist()) == {sum(members)}
    dist.broadcast_object_list(objects := [RANK], members[-1], group)
    assert objects == members[-1:]
    for offset in 0, RANK:
        value = distribute_tensor(torch.arange(5) + offset, mesh, [Replicate(), Shard(0)])
        note("axes", value.full_tensor().tolist())


def wrong():
    """Tries what weightmesh must refuse, and notes each error message."""

    def uses_fsdp1():
        fsdp.FullyShardedDataParallel(build())

    def shards_across_machines():
        shard(build(), make_mesh(copies=1, shards=SIZE))

    def trains_one_pipeline_stage():
        train(shard(build(), make_mesh(stages=MACHINES, shards=LOCAL_SIZE)["shards"]), 1)

    def gathers_shards():
        train(net := shard(build()), 1)
        part = net[0].weight.to_local().detach()
        dist.all_gather([part.clone() for _ in range(SIZE)], part)

    for attempt in uses_fsdp1, shards_across_machines, trains_one_pipeline_stage, gathers_shards:
        try:
            attempt()
            note("refusal", "none")
        except SystemExit as refusal:
            note("refusal", str(refusal))
        gc.collect()


def lasts():
    """Trains until the test says "end". It saves only when told to, and resumes from that."""
    net = shard(build())
    optimizer = torch.optim.SGD(net.parameters(), 0.02)
    if os.path.exists("saved"):
        checkpoint.load(net.state_dict(), checkpoint_id="saved")
        note("resumed", digest(gathered(net).values()))
    while True:
        train(net, 5, optimizer)
        dist.all_reduce(flags := torch.tensor([int(has_flag("save")), int(has_flag("end"))]))
        note("round")
        if flags[0]:
            checkpoint.save(net.state_dict(), checkpoint_id="saved")
            note("saved", digest(gathered(net).values()))
        if flags[1]:
            return note_result("lasts", net)


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "FSDP2-wrapped module")  # Both are PyTorch's advice on TP.
    logging.getLogger("torch.distributed.tensor._redistribute").disabled = True
    dist.init_process_group("gloo")
    for function in sys.argv[1:]:
        globals()[function]()
    dist.destroy_process_group()
