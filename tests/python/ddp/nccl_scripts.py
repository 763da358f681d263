"""Ordinary torchrun scripts for GPUs and NCCL. The arguments name functions, which run in turn.

Each function initializes its own process group. One that returns a model gets a note with its name.
TIMEOUT_SECONDS limits each collective, and twice that limits each function.

ddp_nccl_test.py runs them under `weightmesh run --ddp`, on real GPUs or on the mock CUDA driver and
mock NCCL. A *note* is a line of JSON that a rank writes for the test to read.
"""

import datetime
import faulthandler
import gc
import hashlib
import os
import sys
import warnings
from unittest import mock

import gpus  # noqa: F401
import torch
from ddp import plain_scripts
from ddp.plain_scripts import note
from torch import distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
LOCAL_RANK, LOCAL_SIZE = int(os.environ["LOCAL_RANK"]), int(os.environ["LOCAL_WORLD_SIZE"])
GPU = torch.device("cuda", LOCAL_RANK)
TIMEOUT = datetime.timedelta(seconds=int(os.environ.get("TIMEOUT_SECONDS", 60)))
STEPS = 8
# Each rank has an input feature of its own, and the target is the input. So a weight of the model
# moves from 0 to 1 only if the gradients of its rank arrive.
BATCH = torch.eye(SIZE)[RANK].repeat(2, 1)


class Model(nn.Module):
    """It has few operators, because each is slow on the mock driver."""

    def __init__(self, buffer_size=0, recomputes=False):
        super().__init__()
        self.weight = nn.Parameter(torch.rand(SIZE) / 100)  # It starts differently on each rank.
        self.recomputes, self.norm = recomputes, None
        if buffer_size:
            self.norm = nn.BatchNorm1d(SIZE, affine=False)
            self.register_buffer("mask", torch.ones(buffer_size))
        self.to(GPU)

    def forward(self, x):
        if self.norm is not None:
            self.norm(x)  # This only updates the running statistics.
        if self.recomputes:
            return checkpoint(torch.mul, x, self.weight, use_reentrant=True)
        return x @ self.weight.diag() if torch.is_autocast_enabled() else x * self.weight


def init(backend="nccl", **options):
    dist.init_process_group(backend, timeout=TIMEOUT, **options)


def train(*models, steps=STEPS, after_step=lambda step: None):
    together, x = nn.ModuleList(models), BATCH.to(GPU)
    optimizer = torch.optim.SGD(together.parameters(), SIZE / 12, foreach=False)
    for step in range(steps):
        optimizer.zero_grad()
        losses = [nn.functional.mse_loss(model(x), x, reduction="sum") for model in models]
        sum(losses[1:], losses[0]).backward()
        optimizer.step()
        after_step(step)
    return together


def amp():
    """Autocast, a GradScaler, a fused optimizer, a loader's worker, and a logged loss."""
    init()
    model = DistributedDataParallel(Model(buffer_size=1), device_ids=[LOCAL_RANK])
    optimizer = torch.optim.AdamW(model.parameters(), 0.2, betas=(0.0, 0.99), fused=True)
    scaler = torch.amp.GradScaler(init_scale=1024)
    loader = torch.utils.data.DataLoader(BATCH.repeat(STEPS, 1), 2, num_workers=1, pin_memory=True)
    for _ in range(2):
        model.train()
        for x in loader:
            optimizer.zero_grad()
            with torch.autocast("cuda", torch.float16):
                loss = nn.functional.mse_loss(model(x), x.to(GPU, non_blocking=True))
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            dist.all_reduce(loss.detach(), dist.ReduceOp.AVG)
        with torch.no_grad():
            model.eval()(x)
        dist.barrier(device_ids=[LOCAL_RANK])
    return model


def hooks():
    """A communication hook and activation checkpointing, on a side stream."""
    init("cpu:gloo,cuda:nccl", device_id=GPU)
    with torch.cuda.stream(stream := torch.cuda.Stream()):
        model = DistributedDataParallel(Model(recomputes=True), gradient_as_bucket_view=True)
        model.register_comm_hook(None, fp16_compress_hook)
        train(model)
    stream.synchronize()
    return model


def two_models():
    """PyTorch chooses the backend."""
    init(None)
    first = Model()
    first.unused = nn.Parameter(torch.ones(1, device=GPU))
    return train(
        DistributedDataParallel(first, find_unused_parameters=True),
        DistributedDataParallel(Model(), static_graph=True),
    )


def saves_on_cpu():
    """Rank 0 moves the model to the CPU to save it."""
    init()
    train(model := DistributedDataParallel(Model()))
    if RANK == 0:
        path = f"{os.environ['NOTES']}/on_cpu.pt"
        torch.save(model.module.cpu().state_dict(), path)
        note("saved", checksum(torch.load(path).values()))
    return model


def evaluates_alone(backend="nccl", buffer_size=1, at_step=3):
    """Rank 0 evaluates through the wrapper, which broadcasts the buffers in that pass."""
    init(backend)
    model = DistributedDataParallel(Model(buffer_size), device_ids=[LOCAL_RANK])

    @torch.no_grad()
    def evaluate(step):
        if RANK == 0 and step == at_step:
            model.eval()(BATCH).sum().item()
            model.train()

    evaluate(-1)
    return train(model, after_step=evaluate)


def evaluates_first():
    return evaluates_alone(at_step=-1)


def evaluates_alone_large():
    """The root of so large a broadcast waits for the receivers."""
    return evaluates_alone(buffer_size=1 << 20)


def evaluates_alone_gloo():
    return evaluates_alone("gloo")


def assert_sums_ranks(group):
    dist.all_reduce(total := torch.tensor([RANK], device=GPU), group=group)
    assert total.item() == sum(dist.get_process_group_ranks(group)), total


def local_group():
    """Rank 0 saves while the other ranks are in a collective of their machine."""
    dist.init_process_group("nccl")  # A short timeout here would resolve a deadlock, and hide it.
    model = DistributedDataParallel(Model())
    group, _ = dist.new_subgroups(LOCAL_SIZE, timeout=TIMEOUT)

    def log(step):
        if RANK == 0 and step == 3:
            torch.save(model.state_dict(), os.devnull)
        assert_sums_ranks(group)

    return train(model, after_step=log)


def bound_device():
    """A later group has the GPU of the first, which is not that of the local rank."""
    other = torch.device("cuda", (GPU.index + 1) % LOCAL_SIZE)
    with torch.cuda.device(other):
        init(device_id=other)
        group, _ = dist.new_subgroups(LOCAL_SIZE, timeout=TIMEOUT)
        assert group.bound_device_id == other, group.bound_device_id
        dist.all_reduce(ones := torch.ones(1, device=other), group=group)
        assert ones.item() == LOCAL_SIZE


def filled_from_meta():
    from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict
    from torch.distributed.fsdp import fully_shard

    init()
    fully_shard(layer := nn.Linear(8, 8, bias=False, device="meta"))
    saved = {"weight": torch.full((8, 8), 3.0)} if RANK == 0 else {}
    options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`_get_pg_default_device`")  # also under torchrun
        set_model_state_dict(layer, saved, options=options)
    assert layer.weight.is_cuda
    assert layer.weight.to_local().cpu().eq(3).all()


def local_shards():
    """The collectives of FSDP2, within each machine."""
    init()
    group, _ = dist.new_subgroups(LOCAL_SIZE, timeout=TIMEOUT)
    shard = torch.full([1], RANK, dtype=torch.bfloat16, device=GPU)
    dist.all_gather(shards := [shard.clone() for _ in range(LOCAL_SIZE)], shard, group)
    assert torch.cat(shards).tolist() == dist.get_process_group_ranks(group), shards
    dist.reduce_scatter(shard, shards, group=group)
    assert shard.item() == LOCAL_SIZE * RANK, shard


def mesh_alone():
    """init_device_mesh initializes the default process group by itself."""
    mesh = dist.init_device_mesh("cuda", (SIZE,))
    return train(DistributedDataParallel(Model(), device_mesh=mesh))


def mesh_2d():
    """The groups of the first dimension span machines, but the script does not use them."""
    init()
    mesh = dist.init_device_mesh("cuda", (SIZE // LOCAL_SIZE, LOCAL_SIZE))
    assert_sums_ranks(mesh.get_group(1))
    return train(DistributedDataParallel(Model()))


def plain():
    """Two of the scripts for the CPU, with CUDA tensors. This runs only under --ddp.

    It comes first, because its deliberate error would make the job save an earlier model.
    """
    init("cpu:gloo,cuda:nccl")
    plain_scripts.DEVICE = "cuda"
    plain_scripts.collectives()
    learner = plain_scripts.evaluates()
    dist.destroy_process_group()
    note("last", learner.digest())


def captures_graph():
    """A training pass in a CUDA graph, after a warm-up. A refusal is final, so this comes last."""
    init()
    train(model := DistributedDataParallel(Model()), steps=3)
    model.eval().train()
    x = BATCH.to(GPU)
    # The mock driver has no graphs. torch.cuda.is_current_stream_capturing calls this function.
    with mock.patch("torch.cuda.graphs._cuda_isCurrentStreamCapturing", lambda: True):
        assert torch.cuda.is_current_stream_capturing()
        try:
            model(x)
            note("refusal", "none")
        except SystemExit as refusal:
            note("refusal", str(refusal))


def fully_sharded(shape=(SIZE,)):
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    init(device_id=GPU)
    mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=("copies", "shards")[-len(shape) :])
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32, torch.float32)
    train(model := fully_shard(Model(), mesh=mesh, mp_policy=policy))
    return nn.ParameterList([model.weight.full_tensor()])


def hybrid_sharded():
    return fully_sharded((SIZE // LOCAL_SIZE, LOCAL_SIZE))


def tensor_parallel():
    """Pairs of ranks hold the same shard, as of a norm's weight, and one sends it to the other."""
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import DTensor, Partial

    class Halves(nn.Module):
        def forward(self, x):
            first, second = (
                each.to_local(grad_placements=[Partial()]) for each in self.parameters()
            )
            return x * (first + second) / 2

    init(device_id=GPU)
    mesh = dist.init_device_mesh("cuda", (SIZE // 2, 2), mesh_dim_names=("shards", "tensor"))
    model = Halves()
    for name in "first", "second":  # each rank of a pair syncs one of them
        zeros = DTensor.from_local(torch.zeros(SIZE, device=GPU), mesh["tensor"])
        model.register_parameter(name, nn.Parameter(zeros))
    train(fully_shard(model, mesh=mesh["shards"]))
    return nn.ParameterList([(model.first.full_tensor() + model.second.full_tensor()) / 2])


def half_precision():
    """Trains a bfloat16 model that is large enough to have its float32 copies on the host."""
    init()
    model = Model()
    model.unused = nn.Parameter(torch.ones(3 << 20, device=GPU))
    model.bfloat16().register_forward_hook(lambda module, inputs, output: output.float())
    model = DistributedDataParallel(model, find_unused_parameters=True)
    before = torch.cuda.memory_allocated()
    # Its background syncs are rare, so evaluations force some averages.
    train(model, after_step=lambda step: step % 2 and model.eval().train())
    assert torch.cuda.memory_allocated() - before < 1 << 20
    return model


def interface():
    from ddp import sharded_scripts

    init(None, device_id=GPU)
    assert dist.get_backend() == "nccl"
    sharded_scripts.interface(GPU)


def sync_batch_norm():
    """This runs only under --ddp. The mock driver lacks the kernels, so it checks their group."""
    init()
    model = nn.SyncBatchNorm.convert_sync_batchnorm(Model(buffer_size=1))
    with mock.patch("torch.nn.modules.batchnorm.sync_batch_norm") as function:
        train(model := DistributedDataParallel(model))
    if LOCAL_SIZE > 1:
        group, size = function.apply.call_args.args[-2:]
        assert size == group.size() == LOCAL_SIZE and model.module.norm.process_group is None
    return model


def different_calls():
    """Ranks reduce tensors of different sizes, an error that only the mock NCCL reports."""
    init()
    dist.all_reduce(torch.ones(1 + RANK, device=GPU))
    torch.cuda.synchronize()


def checksum(tensors):
    return hashlib.sha256(b"".join(x.detach().cpu().numpy().tobytes() for x in tensors)).hexdigest()


def run(name):
    faulthandler.dump_traceback_later(2 * TIMEOUT.total_seconds(), exit=True)
    torch.manual_seed(RANK)
    model = globals()[name]()
    if dist.is_initialized():
        dist.destroy_process_group()
    if model is not None:
        weights = torch.cat([each.detach().cpu().float() for each in model.parameters()])
        note(name, {"checksum": checksum([weights]), "error": (weights - 1).abs().max().item()})
    note("ended", name)


def main():
    torch.cuda.set_device(GPU)
    rendezvous = dist.distributed_c10d.rendezvous

    def with_own_keys(*arguments, **named):
        """torchrun's store outlives a process group, and the next one must not read its keys."""
        for store, rank, size in rendezvous(*arguments, **named):
            yield dist.PrefixStore(name, store), rank, size

    dist.distributed_c10d.rendezvous = with_own_keys
    for name in sys.argv[1:]:
        gc.freeze()  # The collection below need not visit PyTorch's modules.
        run(name)
        gc.collect()  # A model that is still alive would take part in the next training.
    gc.unfreeze()  # Otherwise Triton reports leaks at exit.


if __name__ == "__main__":
    main()
