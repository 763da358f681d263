"""Rarer habits of torchrun scripts, and injected faults. The arguments name functions.

ddp_unusual_test.py runs these under `weightmesh run --ddp`. There the machines sync their weights
in the background, and average them exactly when a script evaluates or saves. Most scripts here also
change the weights by hand, and assert that neither their change nor another rank's training is
lost.
"""

import datetime
import os
import sys
import threading
import time
import warnings

import torch
from plain_scripts import RANK, SIZE, Learner, digest, note, unseen
from torch import distributed as dist
from torch.nn.parallel import DistributedDataParallel


class Counter(torch.nn.Module):
    """Only rank k's data raises weight[k], so that entry shows what has arrived from rank k."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(SIZE))

    def forward(self, rank):
        return -self.weight[rank]

    def has_all_ranks(self):
        return bool(self.weight.min() > 1.1)


def until_synced(net, step):
    """Trains until background syncs alone have brought every rank's training to all ranks."""
    model, is_done = DistributedDataParallel(net), torch.zeros(1)
    for _ in range(2000):
        model.zero_grad()
        step(model)
        dist.all_reduce(is_done.fill_(net.has_all_ranks()), dist.ReduceOp.MIN)
        if is_done:
            return
    raise AssertionError(f"the syncs do not arrive: {net.weight}")


def updates_by_hand():
    """Updates the weights without optimizer.step(), so no hook sees it, as when it is compiled."""
    net = Counter()
    idle = torch.optim.SGD(net.parameters(), 0.01)

    def step(model):
        model(RANK).backward()
        net.weight.data.sub_(net.weight.grad, alpha=idle.defaults["lr"])

    until_synced(net, step)


def restores_on_one_machine():
    """The backup is older than the forward pass, so the two machines sync at different places."""
    net = Counter()
    optimizer = torch.optim.SGD(net.parameters(), 0.01)

    def step(model):
        backup = net.weight.detach().clone()
        model(RANK).backward()
        if RANK == 0:
            net.weight.data.copy_(backup)
        optimizer.step()

    until_synced(net, step)


def model_with_backup():
    """Trains a model with BatchNorm. Returns it, and a function that restores this state."""
    net = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8))
    model, optimizer = DistributedDataParallel(net), torch.optim.SGD(net.parameters(), 0.01)
    for _ in range(4):
        model.zero_grad()
        model(torch.randn(4, 8) + RANK).pow(3).sum().backward()
        optimizer.step()
    backup = [(each, unseen(each).clone()) for each in [*net.parameters(), *net.buffers()]]
    return model, lambda: [unseen(each).copy_(old) for each, old in backup]


def restores_old_statistics():
    """Rank 0 restores a copy of its model from before the average, with its running statistics."""
    model, restore = model_with_backup()
    model.eval()
    if RANK == 0:
        restore()
    with torch.no_grad():
        note("evaluated", model(torch.ones(2, 8)).tolist())


def restores_one_backup_after_two_averages():
    """All ranks, or those of one machine, also restore it in between, which causes the second."""
    for restoring_ranks in range(SIZE), (0, 1):
        model, restore = model_with_backup()
        with torch.no_grad():
            averaged = model.module.eval()(inputs := torch.ones(2, 8))
            if RANK in restoring_ranks:
                restore()
                model.module.eval()(inputs)
            dist.barrier()
            restore()
            torch.testing.assert_close(model.module.eval()(inputs), averaged)


def evaluates_while_rank_0_lags():
    """Rank 0 evaluates a step earlier, while the others wait with Lookahead's first pull."""
    net = torch.nn.Linear(8, 8)
    model, optimizer = DistributedDataParallel(net), torch.optim.SGD(net.parameters(), 0.01)
    slow = [each.detach().clone() for each in net.parameters()]
    for step in range(4):
        if (RANK, step) == (0, 3):
            await_file("pulled")
            model.eval()  # this request is refused, so the forward pass makes another
            with torch.no_grad():
                model(torch.ones(8))
            model.train()
        model.zero_grad()
        model(torch.randn(8) + RANK).square().sum().backward()
        optimizer.step()
    for weight, old in zip(net.parameters(), slow):
        unseen(weight).lerp_(old, 0.5)
    open("pulled", "w").close()
    net.eval()
    note("evaluated", digest(net.state_dict().values()))
    dist.barrier()


def await_file(path):
    while not os.path.exists(path):
        time.sleep(0.01)


def evaluates_twice_after_a_resume():
    """Rank 2 is a step ahead at the first evaluation, so that average is known as step 25's.

    The second one comes five steps after the resume. A loop that had joined in the middle of an
    epoch of five steps would mean step 25 again, but this one does not.
    """
    net = Counter()
    model, optimizer = DistributedDataParallel(net), torch.optim.Adam(net.parameters())
    moments = {name: torch.zeros(SIZE) for name in ("exp_avg", "exp_avg_sq")}
    optimizer.state[net.weight] = {"step": torch.tensor(24.0), **moments}
    for step in range(25, 30):
        model.zero_grad()
        model(RANK).backward()
        optimizer.step()
        if (RANK, step) == (2, 26):
            open("ahead", "w").close()
            await_file("evaluates0")
            await_file("evaluates1")
        if step == 29 or (step == 25 and RANK != 2):
            await_file("ahead")
            open(f"evaluates{RANK}", "w").close()
            model.eval()
            model.train()
    note("evaluated", digest(net.parameters()))
    dist.barrier()


def trained_counter(net=None, steps=1):
    """Returns a briefly trained model. After a single step, no background sync can have arrived."""
    model = DistributedDataParallel(net or Counter())
    optimizer = torch.optim.SGD(model.parameters(), 1)
    for _ in range(steps):
        optimizer.zero_grad()
        model(RANK).backward()
        optimizer.step()
    return model


def broadcasts_its_weights():
    """An average must precede the broadcast, or only rank 0's training would remain."""
    model = trained_counter()
    dist.broadcast(model.module.weight.data, 0)
    assert model.module.has_all_ranks()


def swaps_float64_everywhere():
    """All ranks swap in other weights. eval() must give them the exact mean of those."""
    model = trained_counter(Counter().double())
    weight = model.module.weight
    live, weight.data = weight.data, torch.full_like(weight, 50 + RANK)
    model.eval()
    assert weight.tolist() == [50 + (SIZE - 1) / 2] * SIZE
    weight.data = live


def swaps_everywhere_after_weight_noise():
    """Rank 0 is still within its last step when the others ask for the mean of their swaps.

    The noise moves each sync behind the update, where rank 0 has yet to swap.
    """
    net = Counter()
    model, optimizer = DistributedDataParallel(net), torch.optim.SGD(net.parameters(), 1)
    for step in range(3):
        clean = net.weight.detach().clone()
        net.weight.data.add_(0.01)
        model(RANK).backward()
        net.weight.data.copy_(clean)
        if (RANK, step) == (0, 2):
            time.sleep(1)  # a slow machine
        optimizer.step()
    live, net.weight.data = net.weight.data, torch.full_like(net.weight, 500 + RANK)
    model.eval()
    torch.testing.assert_close(net.weight.data, torch.full([SIZE], 500 + (SIZE - 1) / 2))
    net.weight.data = live


def evaluates_alone_with_weight_noise_and_a_clamp():
    """The other ranks wait just before their next update, as they do in a GradScaler.

    Their noise is gone there, but no sync has come since their last clamp.
    """
    net = Counter()
    net.bounded = torch.nn.Parameter(torch.arange(32.0))
    net.register_forward_hook(lambda module, inputs, loss: loss - module.bounded.sum() / 32)
    model, optimizer = DistributedDataParallel(net), torch.optim.SGD(net.parameters(), 1)
    for step in range(6):
        optimizer.zero_grad()
        clean = [unseen(each).clone() for each in net.parameters()]
        for each in net.parameters():
            each.data.add_(0.01)
        model(RANK).backward()
        for each, old in zip(net.parameters(), clean):
            each.data.copy_(old)
        dist.all_reduce(torch.zeros(1))
        optimizer.step()
        net.bounded.data.clamp_(max=30)
        if (RANK, step) == (0, 4):
            net.eval().train()
            assert net.has_all_ranks() and net.bounded.max() <= 30.1, net.state_dict()


def restores_a_part_of_an_old_backup():
    """Restores one of two parameters from before an average. The next step must redo it."""
    net = Counter()
    net.other = Counter()
    net.register_forward_hook(lambda module, inputs, loss: loss + module.other(*inputs))
    model = trained_counter(net)
    backup = unseen(net.weight).clone()
    model.eval()
    net.weight.data.copy_(backup)
    model.train()(RANK).backward()
    assert net.has_all_ranks()


def edits_an_old_backup():
    """Restores an edited backup from before an average. The edit must move onto that average."""
    mask = torch.arange(32) % 8 == 0
    for edit in lambda x: x * mask, lambda x: x.clamp(max=28), lambda x: x + 1e-3:
        net = torch.nn.Linear(32, 1, bias=False)
        net.weight.data[0] = torch.arange(32.0)
        model, sgd = DistributedDataParallel(net), torch.optim.SGD(net.parameters(), 0.1)
        model(torch.full([32], 3.0**RANK)).backward()
        sgd.step()
        backup = unseen(net.weight).clone()
        averaged = model.eval().module.weight.detach().clone()
        assert not torch.equal(backup, averaged)
        net.weight.data.copy_(edit(backup))
        model.train()(torch.ones(32)).backward()
        torch.testing.assert_close(net.weight.data, edit(averaged))


def keeps_tensors_of_its_own():
    """An average must spare a parameter that DDP ignores, and take buffers from rank 0."""
    net = Counter()
    net.expert = torch.nn.Parameter(torch.full([3], float(RANK)))
    net.register_buffer("order", torch.zeros(2), persistent=False)
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["expert", ".expert"])
    model = trained_counter(net)
    net.order[RANK % 2] = 1
    model.eval()
    assert (net.expert.tolist(), net.order.tolist()) == ([RANK] * 3, [1, 0])


def writes_one_file_everywhere():
    """All ranks save to one path, and must do so one at a time."""

    class Alone:
        def __reduce__(self):
            os.mkdir("writing")  # it fails if another rank is here, too
            time.sleep(0.3)
            os.rmdir("writing")
            return int, ()

    model = trained_counter()
    torch.save([model.state_dict(), Alone()], "shared.pt")


def saves_each_ranks_position():
    """A checkpoint must hold the average, rank 0's value of a common key, and each rank's key."""
    import torch.distributed.checkpoint as dcp

    warnings.filterwarnings("ignore", "TypedStorage")  # PyTorch 2.6 prints it under torchrun, too
    model = trained_counter()
    state = {"model": model.module, "own": torch.tensor(RANK), "loader": {f"rank{RANK}": 7 + RANK}}
    dcp.async_save(state, checkpoint_id="folder").result()
    state.update(model=Counter(), loader={f"rank{RANK}": None})
    dcp.load(state, checkpoint_id="folder")
    assert state["model"].has_all_ranks()
    assert (state["own"], state["loader"]) == (0, {f"rank{RANK}": 7 + RANK})


def saves_unrelated_swaps():
    """After an average, all ranks swap in weights that are too unlike to be averaged."""
    model = trained_counter().eval()
    weight = model.module.weight
    live, weight.data = weight.data, torch.full_like(weight, 100.0 ** (RANK + 1))
    torch.save(weight, f"swapped{RANK}.pt")
    weight.data = live


def saves_swaps_in_turn():
    """After an average, all ranks save swapped weights at one line, but never at the same time."""
    model = trained_counter().eval()
    weight = model.module.weight
    for turn in range(SIZE):
        if turn == RANK:
            live, weight.data = weight.data, torch.full_like(weight, 50 + RANK)
            torch.save(weight, f"swapped{RANK}.pt")
            weight.data = live
        dist.barrier()


def saves_an_early_copy():
    """The copy precedes the save's average, which must cause a warning."""
    model = trained_counter()
    torch.save([unseen(each).clone() for each in model.parameters()], f"copy{RANK}.pt")


def saves_properly():
    torch.save(trained_counter().state_dict(), f"proper{RANK}.pt")


def saves_beside_a_swap():
    """The last machine ends with other weights, so the final average is impossible."""
    model = trained_counter()
    if RANK >= SIZE // 2:
        model.module.weight.data = torch.full([SIZE], 500.0)
    dist.destroy_process_group()
    if RANK == 0:
        torch.save(model.state_dict(), "final.pt")


def saves_on_a_thread():
    """Another thread cannot wait for an average, which must cause a warning."""
    model = trained_counter()
    writer = threading.Thread(target=lambda: torch.save(model.state_dict(), f"thread{RANK}.pt"))
    writer.start()
    writer.join()


def waits_for_a_file():
    """The others poll for rank 0's file. Its average must give up within the group's timeout."""
    model = trained_counter()
    for first in range(0, SIZE, 2):
        dist.new_group([first, first + 1], timeout=datetime.timedelta(seconds=10))
    if RANK == 0:
        torch.save(model.state_dict(), "awaited.pt")
    while not os.path.exists("awaited.pt"):
        time.sleep(0.1)


def has_uneven_inputs():
    """The ranks meet after different numbers of steps. That must work, with a warning."""
    model = trained_counter(steps=10 + 3 * RANK)
    dist.all_reduce(total := torch.tensor(RANK + 1))
    note("last", [int(total), digest(model.eval().parameters())])


def trains_master_copies():
    """An optimizer that holds copies of the parameters must be refused."""
    learner = Learner()
    masters = [each.detach().clone() for each in learner.net.parameters()]
    learner.optimizer = torch.optim.SGD(masters, 0.1)
    learner.train(1)


def trains_hidden_copies(new_update):
    """new_update(parameters, copies) returns the function that updates the copies."""
    net = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Linear(32, 8))
    model, parameters = DistributedDataParallel(net), list(net.parameters())
    update = new_update(parameters, [each.detach().clone() for each in parameters])
    for _ in range(3000):
        model.zero_grad()
        (model(torch.randn(16, 8)) - 4 * RANK + 2).square().mean().backward()
        update()
        time.sleep(0.005)


def overwrite(parameters, copies):
    for parameter, master in zip(parameters, copies):
        parameter.data.copy_(master.sub_(parameter.grad, alpha=0.01))


def updates_copies_by_hand():
    trains_hidden_copies(lambda parameters, copies: lambda: overwrite(parameters, copies))


def updates_copies_of_one_tensor():
    def new_update(parameters, copies):
        optimizer = torch.optim.SGD(parameters[1:], 0.01)
        return lambda: (optimizer.step(), overwrite(parameters[:1], copies[:1]))

    trains_hidden_copies(new_update)


def updates_copies_beside_an_idle_optimizer():
    def new_update(parameters, copies):
        optimizers = torch.optim.SGD(parameters, 0.01), torch.optim.SGD(copies, 0.01)

        def update():
            for parameter, master in zip(parameters, copies):
                master.grad = parameter.grad
            optimizers[1].step()
            for parameter, master in zip(parameters, copies):
                parameter.data.copy_(master)

        return update

    trains_hidden_copies(new_update)


def updates_copies_within_an_optimizer():
    class Optimizer(torch.optim.Optimizer):
        def __init__(self, parameters, copies):
            super().__init__(parameters, {})
            self.tensors = parameters, copies

        def step(self):
            overwrite(*self.tensors)

    trains_hidden_copies(lambda *tensors: Optimizer(*tensors).step)


def trains_by_dual_averaging():
    """The optimizer has the state of MADGRAD."""
    learner = Learner()
    for each in learner.net.parameters():
        learner.optimizer.state[each].update(x0=each.detach().clone(), grad_sum_sq=each.data**2)
    learner.train(1)


def trains_a_flat_buffer():
    """The optimizer holds a buffer that the parameters are views of, so syncs reach it."""
    learner = Learner()
    parameters = list(learner.net.parameters())
    buffer = torch.cat([each.detach().flatten() for each in parameters])
    for each, view in zip(parameters, buffer.split([each.numel() for each in parameters])):
        each.data = view.view_as(each)
    learner.optimizer = torch.optim.SGD([buffer], 0.02)
    for _ in range(200):
        learner.net.zero_grad()
        learner.loss().backward()
        buffer.grad = torch.cat([each.grad.flatten() for each in parameters])
        learner.optimizer.step()
        time.sleep(0.01)
    learner.net.eval()
    note("worst", max(learner.loss(learner.net, rank).item() for rank in range(SIZE)))


def is_refused_late():
    """The send is refused after some training, so weightmesh must first save the average."""
    model = trained_counter(steps=5)
    try:
        dist.send(torch.ones(1), 1 - RANK)
    finally:
        note("last", digest(model.parameters()))


def fails_to_average():
    """Disables averaging, so the comparison of checksums at the exit must fail the job."""
    sys.modules["weightmesh.ddp.averaging.replica"].Replica.average = lambda replica: None
    return trained_counter()


def dies_within_a_gather():
    """Rank 1 dies while the gather's data moves. Rank 0's data must replace all of its data."""
    if RANK == 1:
        sys.modules["weightmesh.ddp.base.reports"].Progress.show = lambda *unused: os._exit(9)
    own = torch.full([3_000_000], float(RANK + 1))
    model = trained_counter()
    dist.all_gather(parts := [torch.zeros_like(own) for _ in range(SIZE)], own)
    note("gathered", [each.unique().tolist() for each in parts])
    return model


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for name in sys.argv[1:]:
        kept = globals()[name]()
        note("ended", name)
