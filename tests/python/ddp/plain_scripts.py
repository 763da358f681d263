"""Ordinary torchrun scripts that the tests run under `weightmesh run --ddp`.

Each argument names a function of this file to run. The scripts use only PyTorch, except to read how
many syncs (rounds) weightmesh has done. They talk to the test through the folder NOTES: `note`
appends a line of JSON for the test to read, and `has_flag` checks for a file that the test creates.
`digest` reduces a model to one number, for comparing ranks.

The machines' weights differ between background syncs. An *average* makes them equal, and one rank
alone can trigger it. The triggers are:
- `eval()`, a `torch.save` of the weights, and `destroy_process_group()`.
- `state_dict()`, a deep copy, a barrier, a read of a parameter's values, and a forward pass under
  `no_grad`, unless that line runs every few steps.
"""

import copy
import functools
import hashlib
import json
import os
import sys
import time
import warnings
from unittest import mock

import torch
from torch import distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

RANK, SIZE = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
DEVICE = os.environ.get("DEVICE", "cpu")


def note(event, value=None):
    with open(f"{os.environ['NOTES']}/{RANK}.notes", "a") as file:
        print(json.dumps([event, value]), file=file)


def has_flag(word):
    return os.path.exists(f"{os.environ['NOTES']}/{word}")


def unseen(parameter):
    """Its values, by a way that no hook sees. So this read causes no average."""
    return torch.Tensor.detach(parameter)


def digest(tensors):
    return sum(float(unseen(each).cpu().double().square().sum()) for each in tensors)


def new_net(ranks):
    return nn.Sequential(nn.Linear(ranks, 16), nn.Tanh(), nn.Linear(16, 1))


class Learner:
    """A small training task. Each rank sees only its own input, so only a synced model fits all."""

    def __init__(self, wrap=DistributedDataParallel):
        torch.manual_seed(RANK)
        self.net = new_net(SIZE).to(DEVICE)
        self.model = wrap(self.net)
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.02)

    def loss(self, model=None, rank=RANK):
        point = torch.eye(SIZE)[rank : rank + 1] * (1 + torch.randn(4, 1) / 100)
        return ((model or self.model)(3 * point.to(DEVICE)) - (-1) ** rank).square().mean()

    def train(self, steps, before_backward=None):
        for _ in range(steps):
            self.optimizer.zero_grad()
            loss = self.loss()
            if before_backward:
                before_backward(loss.detach().clone())
            loss.backward()
            self.optimizer.step()
            time.sleep(0.01)

    def digest(self):
        return digest(self.net.parameters())


def collectives():
    """Calls each collective, and asserts its result. The last has unequal sizes, and must fail."""

    def own(rank=RANK):
        return torch.tensor([[1, 2], [3, 4]]).to(DEVICE) * (rank + 1)

    def same(found, wanted):
        assert torch.equal(found.cpu(), wanted.cpu()), (found, wanted)

    everyones = torch.stack([own(k).cpu() for k in range(SIZE)])
    last = SIZE - 1
    folds = {"SUM": everyones.sum(0), "PRODUCT": everyones.prod(0), "MAX": own(last), "MIN": own(0)}
    for name, wanted in folds.items():
        dist.all_reduce(value := own().t(), getattr(dist.ReduceOp, name), async_op=True).wait()
        same(value.t(), wanted)
    dist.all_reduce(value := own().bfloat16(), dist.ReduceOp.AVG, dist.new_group(backend="gloo"))
    same(value, everyones.bfloat16().mean(0))
    dist.reduce(value := own(), last)
    same(value, folds["SUM"] if last == RANK else own())
    dist.broadcast(value := own(), last)
    same(value, own(last))
    dist.all_gather(parts := [own() for _ in range(SIZE)], own())
    same(torch.stack(parts), everyones)
    dist.gather(-own(), parts if RANK == 1 else None, 1)
    same(torch.stack(parts), -everyones if RANK == 1 else everyones)
    dist.scatter(value, parts if RANK == 1 else None, 1)
    same(value, -own())
    dist.reduce_scatter(value, [own(k) for k in range(SIZE)])
    same(value, SIZE * own())
    dist.all_to_all_single(row := torch.zeros(SIZE), torch.arange(SIZE) + 10.0 * RANK)
    same(row, RANK + 10.0 * torch.arange(SIZE))
    dist.all_reduce(large := torch.arange(300_000) + RANK)
    same(large, SIZE * torch.arange(300_000) + sum(range(SIZE)))
    dist.all_gather_object(found := [None] * SIZE, "x" * RANK)
    assert found == ["x" * k for k in range(SIZE)]
    dist.gather_object(RANK, found if RANK == 0 else None)
    dist.scatter_object_list(mine := [None], found)
    dist.broadcast_object_list(words := [RANK, {RANK}], src=last)
    assert (mine, words) == ([RANK], [last, {last}])
    dist.monitored_barrier()
    local = int(os.environ["LOCAL_WORLD_SIZE"])
    machines = [dist.new_group(list(range(k, k + local))) for k in range(0, SIZE, local)]
    dist.all_reduce(count := torch.ones(1), group=machines[RANK // local])
    note("collectives", [dist.get_backend(), dist.get_world_size(), count.item()])
    try:
        dist.all_reduce(torch.empty(1 + RANK))
    except RuntimeError as error:
        note("error", str(error))


def large_collectives():
    """Checks collectives so large that they take the data paths, in chunks of other bounds."""

    def own(rank=RANK):
        return torch.arange(SIZE * 700_001, dtype=torch.int32).view(SIZE, -1) * (rank + 1)

    everyones = torch.stack([own(k) for k in range(SIZE)])
    dist.all_reduce(value := own())
    assert value.equal(everyones.sum(0).int())
    dist.all_gather(list(found := torch.zeros_like(everyones)), own())
    assert found.equal(everyones)
    found.zero_()[RANK] = own()
    dist.all_gather_into_tensor(found.view(-1), found[RANK].view(-1))  # in place
    assert found.equal(everyones)
    dist.gather(-own(), list(found) if RANK == 1 else None, 1)
    assert found.equal(-everyones if RANK == 1 else everyones)
    dist.reduce(value := own(), 1)
    assert value.equal(everyones.sum(0).int() if RANK == 1 else own())
    dist.reduce_scatter(row := own()[0], list(own()))
    assert row.equal(everyones.sum(0).int()[RANK])
    dist.broadcast((value := own()).t(), SIZE - 1)
    assert value.equal(own(SIZE - 1))
    dist.all_reduce(noise := torch.randn(100_000, generator=torch.Generator().manual_seed(RANK)))
    note("noise", hashlib.sha256(noise.numpy()).hexdigest())
    dist.scatter(value, list(everyones) if RANK == 1 else None, 1)
    assert value.equal(own())
    dist.all_to_all_single(value, own())
    assert value.equal(everyones[:, RANK])
    texts = [b"", b"0123456789" * 2_000_000, *[b"short"] * (SIZE - 2)]
    dist.all_gather_object(found := [None] * SIZE, texts[RANK])
    assert found == texts
    note("large_collectives", True)


def reductions():
    """Checks each operation on each type against PyTorch's arithmetic, for small and large data."""
    of_all = {"SUM": torch.add, "PRODUCT": torch.mul, "MIN": torch.minimum, "MAX": torch.maximum}
    bitwise = {"BAND": torch.bitwise_and, "BOR": torch.bitwise_or, "BXOR": torch.bitwise_xor}
    floats = torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.float8_e5m2
    integers = torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64
    torch.manual_seed(0)
    numbers = torch.randint(-9, 10, (SIZE, 140_000))
    for dtype in (*floats, *integers):
        folds = {**of_all, "AVG": torch.add} if dtype in floats else {**of_all, **bitwise}
        for count, names in (100, folds), (140_000, ["SUM", "MAX"]):
            values = numbers[:, :count].to(dtype)
            for name in names:
                wanted = functools.reduce(
                    folds[name], values.float() if dtype in floats else values
                )
                wanted = (wanted / SIZE if name == "AVG" else wanted).to(dtype)
                dist.all_reduce(value := values[RANK].clone(), getattr(dist.ReduceOp, name))
                assert value.double().equal(wanted.double()), (dtype, name, count)
    dist.all_reduce(value := numbers[RANK] * (1 + 2j))
    assert value.equal(numbers.sum(0) * (1 + 2j))
    note("reductions", True)


def loses_a_window():
    """Rank 1's data path fails amid each large collective, which must then take the slow path."""
    window = sys.modules["weightmesh._native.bulk"]

    def fail(self, seconds):
        self.close()
        raise window.WindowError("the test has closed it")

    with mock.patch.object(window.Window, "run", fail if RANK == 1 else window.Window.run):
        dist.all_reduce(value := torch.arange(300_000) + RANK)
        assert value.equal(SIZE * torch.arange(300_000) + sum(range(SIZE)))
        parts = [torch.zeros(100_000) for _ in range(SIZE)]
        dist.all_gather(parts, torch.full([100_000], RANK + 1.0))
        assert [each.unique().tolist() for each in parts] == [[k + 1] for k in range(SIZE)]
    dist.broadcast(value := torch.full([100_000], RANK), 1)  # through a new window
    assert value.unique().tolist() == [1]


def evaluates():
    """Evaluates and saves in several ways, and notes the model's digest after each.

    The digests named "common" must be equal on all ranks. Those named "apart" are taken during the
    training, when machines may differ.
    """
    learner = Learner()
    note("first", learner.digest())
    average = copy.deepcopy(learner.net)
    for _ in range(60):  # this state_dict() recurs in each step, so it stops triggering averages
        learner.train(1)
        for kept, new in zip(average.state_dict().values(), learner.net.state_dict().values()):
            kept.lerp_(new, 0.01)
    note("apart", learner.digest())
    with torch.no_grad():  # triggers an average, which must fit the inputs of all ranks
        note("loss", max(float(learner.loss(learner.net, k)) for k in range(SIZE)))
    note("common", learner.digest())

    # A save on rank 0 alone must give all ranks the average.
    learner.train(5)
    if RANK == 0:  # the others wait between their next forward and backward pass, or before
        torch.save(learner.net, "whole.pt")
    learner.train(1, lambda loss: (dist.all_reduce(loss), note("common", learner.digest())))

    for steps in 3, 1:  # the last step follows a regular evaluation
        learner.train(steps)
        learner.net[0].bias.data.clamp_(-0.3, 0.3)  # a lasting edit, not a temporary swap
        learner.model.eval().train()
        note("common", learner.digest())

    # No average may touch weights that only one rank has swapped in. So the two digests of each
    # note "swapped" must be equal, in spite of state_dict() and the barriers.
    learner.train(4)
    if RANK == 0:  # rank 0 swaps the moving average in for a while
        trained = [each.data for each in learner.net.parameters()]
        for each, kept in zip(learner.net.parameters(), average.parameters()):
            each.data = kept.data.clone()
        note("swapped", [digest(x.state_dict().values()) for x in (learner.net, average)])
    for _ in range(2):
        dist.barrier()
    if RANK == 0:
        note("swapped", [learner.digest(), digest(average.parameters())])
        for each, data in zip(learner.net.parameters(), trained):
            each.data = data
    note("common", digest(learner.net.state_dict().values()))

    learner.train(5)
    if RANK == 0:  # this file must hold the model with which all ranks end
        torch.save(dict(learner.net.named_parameters()), "last.pt")
    return learner


def adversaries():
    """Trains a GAN. No sync may change the generator while its graph awaits the backward pass."""
    generator, critic = Learner(), Learner()
    for _ in range(20):
        critic.net.requires_grad_(False)
        fake = generator.model(torch.randn(4, SIZE)).expand(4, SIZE)
        critic.net.requires_grad_(True)
        made_with = generator.digest()
        for learner, sample, sign in (critic, fake.detach(), 1), (generator, fake, -1):
            learner.optimizer.zero_grad()
            (sign * critic.model(sample)).sigmoid().mean().backward()
            assert generator.digest() == made_with
            learner.optimizer.step()
    dist.barrier()
    note("adversaries", [generator.digest(), critic.digest()])


def compiled():
    """Compiles inside and outside of DDP. Each must make one graph, in spite of the hooks."""
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return graph.forward

    class Own(nn.Sequential):  # under DDP, PyTorch 2.6 compiles none of its own modules
        def forward(self, x):
            return self[0](x)

    for wrap in (
        lambda net: DistributedDataParallel(torch.compile(net, backend=backend, fullgraph=True)),
        lambda net: torch.compile(DistributedDataParallel(Own(net)), backend=backend),
    ):
        torch.compiler.reset()
        learner = Learner(wrap)
        learner.train(20)
        learner.model.eval()
        note("compiled", [learner.digest(), len(graphs)])


def compresses():
    """A model with a communication hook must allow a deep copy, which holds the average."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    learner = Learner()
    learner.model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    learner.train(3)
    note("compressed", digest(copy.deepcopy(learner.model).parameters()))


def uneven():
    """Rank 0 pauses for longer than a round waits, and has fewer batches.

    All ranks must still agree on the step and the round after the pause, and end with one model.
    """
    learner = Learner()
    with warnings.catch_warnings(), learner.model.join():  # join() turns all warnings on
        learner.train(10)
        time.sleep(0 if RANK else 7)
        learner.train(20)
        (mesh,) = sys.modules["weightmesh._mesh.replicas"]._meshes.values()
        note("round", [mesh.steps, mesh._replica.totals.last_round])
        learner.train(10 * RANK)
    dist.barrier()
    note("uneven", learner.digest())


def lasts(broadcasts=False):
    """Trains until the test says "end". Each rank adds 10**RANK, so a sum shows who took part."""
    learner = Learner()
    if os.path.exists("own.pt"):
        learner.net.load_state_dict(torch.load("own.pt"))
    learner.train(1, lambda _: note("begun", learner.digest()))
    while True:
        learner.train(5)
        dist.all_reduce(sums := torch.tensor([10**RANK, has_flag("end")]))
        note("sum", sums[0].item())
        if broadcasts:
            dist.broadcast(sums, 0)
        if sums[1]:
            return learner


def broadcasts():
    """Like `lasts`, but the loss of rank 0, the source of a broadcast, must fail the job."""
    lasts(broadcasts=True)


def dies_in_last_save():
    """Rank 0 dies where it would save the final model. Another rank must write that model."""
    learner = Learner()
    learner.train(10)
    dist.destroy_process_group()
    note("last", learner.digest())
    if RANK == 0:
        os._exit(9)
    sys.exit()


def wrong():
    """Tries what weightmesh must refuse. Each attempt must end by its first step.

    ddp_scripts_test.py lists the expected messages in the same order.
    """
    from torch.distributed import optim

    layer = nn.Linear(2, 2)

    def reduce_by_hand(pack):
        learner = Learner(wrap=lambda net: net)
        learner.loss().backward()
        dist.all_reduce(pack([each.grad for each in learner.net.parameters()]))

    def trains_without_ddp():
        Learner(wrap=lambda net: net).train(1)

    def reduces_one_gradient():
        reduce_by_hand(lambda gradients: gradients[0].data)

    def reduces_flattened_gradients():
        reduce_by_hand(nn.utils.parameters_to_vector)

    def overlaps_zero_with_ddp():
        optim.ZeroRedundancyOptimizer(layer.parameters(), torch.optim.Adam, overlap_with_ddp=True)

    def wraps_different_models():
        DistributedDataParallel(nn.Linear(2, 2 + RANK))

    def sends_across_machines():
        dist.send(torch.ones(1), 1 - RANK)

    def creates_its_own_mesh():
        import weightmesh

        weightmesh.Mesh(layer)

    def bypasses_ddp():
        learner = Learner()
        learner.model = learner.net
        learner.train(1)

    def gathers_features():
        learner = Learner()
        learner.loss()
        dist.all_gather([torch.zeros(4, 8) for _ in range(SIZE)], torch.ones(4, 8))

    for attempt in (
        trains_without_ddp,
        reduces_one_gradient,
        reduces_flattened_gradients,
        overlaps_zero_with_ddp,
        wraps_different_models,
        sends_across_machines,
        creates_its_own_mesh,
        bypasses_ddp,
        gathers_features,
    ):
        try:
            attempt()
            note("refusal", "none")
        except SystemExit as refusal:
            note("refusal", str(refusal))


if __name__ == "__main__":
    if DEVICE != "cpu":
        import gpus  # noqa: F401
    note("variables", {k: x for k, x in os.environ.items() if k.endswith(("RANK", "WORLD_SIZE"))})
    dist.init_process_group("gloo")
    last = [globals()[name]() for name in sys.argv[1:]][-1]
    dist.destroy_process_group()
    note("last", last and last.digest())
