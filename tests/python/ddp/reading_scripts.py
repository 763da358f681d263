"""Scripts that read their weights, keep copies of their model, or delete it.

ddp_reads_test.py runs them under `weightmesh run --ddp`. The arguments name functions, each of
which asserts what it could rely on under torchrun.
"""

import copy
import gc
import os
import sys
import time
import weakref

import torch
from plain_scripts import RANK, SIZE, Learner, digest, new_net, note, unseen
from torch import distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import prune


def assert_equal_on_all_ranks(value):
    dist.all_gather_object(values := [None] * SIZE, value)
    assert values == [value] * SIZE, values


def exports():
    reads = [
        lambda weight: weight.detach().cpu().numpy().tolist(),
        lambda weight: weight.data.tolist(),
        lambda weight: weight.tolist(),
        lambda weight: weight.abs().tolist(),
    ]
    learner = Learner()
    for read in reads:
        learner.train(20)
        assert_equal_on_all_ranks(read(learner.net[0].weight))


def exports_on_rank_0():
    learner = Learner()
    learner.train(20)
    exported = digest([learner.net[0].weight.detach()]) if RANK == 0 else None
    learner.net.eval()
    assert exported in (None, digest([learner.net[0].weight]))


def exports_after_updates_by_hand():
    net = new_net(SIZE)
    model = DistributedDataParallel(net)
    for _ in range(20):
        model.zero_grad()
        model(X * RANK).square().sum().backward()
        for each in net.parameters():
            each.data -= 0.01 * each.grad
    assert_equal_on_all_ranks(net[0].weight.tolist())


def prunes():
    learner = Learner()
    learner.train(20)
    prune.l1_unstructured(learner.net[0], "weight", 0.5)
    assert_equal_on_all_ranks(digest([learner.net[0].weight]))
    prune.remove(learner.net[0], "weight")


def train_with_follower(learner, follower, steps, updates=True):
    for _ in range(steps):
        learner.train(1)
        for kept, new in zip(follower.parameters(), learner.net.parameters()) if updates else ():
            kept.data.lerp_(new.data, 0.1)


def evaluates_a_moving_average():
    learner = Learner()
    average = copy.deepcopy(learner.net).eval()
    for _ in range(4):
        train_with_follower(learner, average, 10)
        assert_equal_on_all_ranks(digest([average(X)]))


def evaluates_a_sharded_moving_average():
    from torch.distributed.fsdp import fully_shard

    learner, average = Learner(fully_shard), fully_shard(new_net(SIZE)).eval()
    train_with_follower(learner, average, 10)
    with torch.no_grad():
        assert_equal_on_all_ranks(digest([average.eval()(X)]))


def reads_within_compiled_code():
    learner = Learner()
    norm = torch.compile(lambda x: x.data.abs().sum() + x.detach().float().sum(), backend="eager")
    learner.train(3)
    assert norm(learner.net[0].weight).isfinite()


def saves_a_moving_average_on_rank_0():
    learner, average = Learner(), new_net(SIZE)
    average.load_state_dict(learner.net.state_dict())
    train_with_follower(learner, average, 20)
    if RANK == 0:
        torch.save(average.state_dict(), "average.pt")
    assert_equal_on_all_ranks(None)
    assert digest(torch.load("average.pt").values()) == digest(average.parameters())


def keeps_copies_that_differ_by_rank():
    """None of these may be averaged."""
    learner = Learner()
    on_rank_0, loaded, trained = (copy.deepcopy(learner.net) for _ in range(3))
    train_with_follower(learner, on_rank_0, 20, updates=RANK == 0)
    learner.loss(trained).backward()
    torch.optim.SGD(trained.parameters(), 0.1).step()
    train_with_follower(learner, loaded, 20)
    loaded.load_state_dict(new_net(SIZE).state_dict())
    for each in on_rank_0, loaded, trained:
        before = digest(each.parameters())
        each.eval()(X)
        assert_equal_on_all_ranks(None)
        assert digest(each.parameters()) == before


def uses_a_teacher():
    """A follower that each step runs must not make each step wait."""
    learner = Learner()
    teacher, different = copy.deepcopy(learner.net), torch.zeros(SIZE, 20, dtype=torch.float64)
    for step in range(20):
        train_with_follower(learner, teacher, 1)
        different[RANK, step] = digest([teacher.eval()(X)])
    dist.all_reduce(different)
    assert (different[0] != different[-1]).sum() >= 15, different


def deletes_its_model():
    net = new_net(SIZE)
    net[0].requires_grad_(False)
    model, weights = DistributedDataParallel(net), list(map(weakref.ref, net.parameters()))
    optimizer = torch.optim.AdamW(net[2].parameters())
    for _ in range(10):
        model(X * RANK).sum().backward()
        optimizer.step()
    del model, optimizer
    gc.collect()
    assert_equal_on_all_ranks(digest(net.parameters()))
    del net
    gc.collect()
    assert [each() for each in weights] == [None] * len(weights)


def ends_with_a_moving_average():
    learner = Learner()
    train_with_follower(learner, average := copy.deepcopy(learner.net), 20)
    dist.destroy_process_group()
    note("average", digest(average.parameters()))


def reads_before_the_last_update(read):
    """The other ranks meet rank 0's read only at their end. Each update must count once."""
    learner = Learner()
    counter = copy.deepcopy(learner.net).eval()
    for each in counter.parameters():
        each.data.zero_()
    for step in range(1, 21):
        learner.train(1)
        if RANK == 0 and step == 20:
            read(learner.net, counter)
        for each in counter.parameters():
            each.data.add_((RANK + 1) / 2)  # the mean of three ranks is 1
    dist.destroy_process_group()
    note("updates", [round(x, 3) for x in counter[2].weight[0, :2].tolist()])


def evaluates_the_average_before_its_last_update():
    reads_before_the_last_update(lambda net, average: average(X))


def evaluates_both_before_the_last_update():
    reads_before_the_last_update(lambda net, average: (net.eval()(X), average(X)))


def evaluate(net):
    with torch.no_grad():
        net.eval()(X)


def back_up_and_evaluate(net):
    """Returns a function that restores the weights from before the average, and that average."""
    weights = [unseen(each) for each in net.parameters()]
    backup = [each.clone() for each in weights]
    evaluate(net)
    assert not torch.equal(backup[0], weights[0])
    averaged = [each.clone() for each in weights]
    return lambda: [each.copy_(old) for each, old in zip(weights, backup)], averaged


def assert_saves(net, wanted):
    torch.save(net.state_dict(), f"model{RANK}.pt")
    torch.testing.assert_close(list(torch.load(f"model{RANK}.pt").values()), wanted)


def evaluate_an_edit_and_restore(net, saves):
    restore, averaged = back_up_and_evaluate(net)
    unseen(net[0].bias).add_(1e-3)
    evaluate(net)
    restore()
    if saves:
        assert_saves(net, averaged)


def evaluates_an_edit_before_it_restores_a_backup():
    (learner := Learner()).train(10)
    evaluate_an_edit_and_restore(learner.net, saves=RANK == 0)


def evaluates_an_edit_on_rank_0_while_the_others_go_on():
    (learner := Learner()).train(10)
    if RANK == 0:
        evaluate_an_edit_and_restore(learner.net, saves=True)
        learner.net.train()
    learner.train(10)


def computes_gradients_before_it_restores_a_backup():
    """These passes count as steps, so the second evaluation gets an average of its own."""
    (learner := Learner()).train(10)
    restore, averaged = back_up_and_evaluate(learner.net)
    learner.net.train()
    for _ in range(3):
        learner.loss().backward()
    evaluate(learner.net)
    restore()
    if RANK == 0:
        assert_saves(learner.net, averaged)


def saves_an_edited_backup_on_rank_0():
    saves_an_edited_backup(0, assert_saves)


def saves_an_edited_backup_on_rank_1():
    saves_an_edited_backup(1, lambda net, wanted: torch.save(net.state_dict(), "model.pt"))


def saves_an_edited_backup(rank, save):
    """That rank shifts all that it has restored, so that no element has its old value."""
    (learner := Learner()).train(10)
    restore, averaged = back_up_and_evaluate(learner.net)
    if rank == RANK:
        restore()
        for each in learner.net.parameters():
            unseen(each).add_(1e-4)
        save(learner.net, [each + 1e-4 for each in averaged])
    dist.barrier()
    return learner.net


def saves_an_edited_backup_on_rank_1_after_the_run():
    net = saves_an_edited_backup(1, lambda net, wanted: None)
    dist.destroy_process_group()
    if RANK == 1:
        torch.save(net.state_dict(), "model.pt")


def quantizes_a_backup_on_rank_0():
    """The rounding moves the weights so far that they no longer resemble the backup."""

    def quantized(weight):
        unit = weight.abs().max() / 15
        return (weight / unit).round() * unit

    (learner := Learner()).train(10)
    restore, averaged = back_up_and_evaluate(learner.net)
    if RANK == 0:
        restore()
        with torch.no_grad():
            for each in learner.net.parameters():
                each.copy_(quantized(each))
        assert_saves(learner.net, list(map(quantized, averaged)))
    dist.barrier()


def save_an_edit_that_looks_like_a_swap():
    """All ranks make it, but so differently that only a vote at one line can accept it."""
    (learner := Learner()).train(10)
    for each in learner.net.parameters():
        unseen(each).add_(1 + 3 * RANK)
    if RANK == 0:
        torch.save(learner.net.state_dict(), "model.pt")
    dist.barrier()
    return learner


def keeps_what_it_has_saved_as_a_swap():
    save_an_edit_that_looks_like_a_swap()


def takes_back_what_it_has_saved_as_a_swap():
    for each in save_an_edit_that_looks_like_a_swap().net.parameters():
        unseen(each).sub_(2.5)


def restores_one_shard_and_edits_another():
    from torch.distributed.fsdp import fully_shard

    (learner := Learner(fully_shard)).train(10)
    shard = unseen(learner.net[0].weight).to_local()
    backup = shard.clone()
    learner.net.eval()
    averaged, edits = shard.clone(), os.environ["LOCAL_RANK"] == "1"
    assert not torch.equal(backup, averaged)
    shard.copy_(averaged + 1e-3 if edits else backup)
    learner.net.eval()
    torch.testing.assert_close(shard, averaged + 1e-3 * edits)


def swaps_in_weights_with_one_old_parameter_on_rank_0():
    (learner := Learner()).train(10)
    restore, _ = back_up_and_evaluate(learner.net)
    if RANK == 0:
        restore()
        for each in list(learner.net.parameters())[1:]:
            unseen(each).add_(4)
        assert_saves(learner.net, [unseen(each).clone() for each in learner.net.parameters()])
        restore()
    dist.barrier()


def evaluates_before_and_after_a_lasting_edit():
    """The edit is Lookahead's. Its slow weights differ, as every other pull gets no average."""
    learner = Learner()
    weights = [unseen(each) for each in learner.net.parameters()]
    slow = [each.clone() for each in weights]

    def pull():
        for each, old in zip(weights, slow):
            each.copy_(old.lerp_(each, 0.5))

    for _ in range(4):
        learner.train(5)
        pull()
        learner.train(5)
        evaluate(learner.net)
        averaged = learner.digest()
        pull()
        evaluate(learner.net)
        assert learner.digest() != averaged
        assert_equal_on_all_ranks(learner.digest())
        learner.net.train()


def skips_the_last_decay_on_one_machine():
    """After a bad batch a machine skips its update and what follows it. Under torchrun all do."""
    learner = Learner()
    for step in range(10):
        learner.train(1)
        if step == 9:
            learner.net.eval()
        if step < 9 or os.environ["GROUP_RANK"] != "1":
            unseen(learner.net[0].bias).mul_(0.999)
    dist.barrier()
    learner.net.eval()
    dist.barrier()
    assert_equal_on_all_ranks(learner.digest())


def evaluates_on_rank_0_while_the_others_have_reset():
    """They reset within their next step, and then evaluate. That must not reach rank 0 early."""
    (learner := Learner()).train(10)
    bias = unseen(learner.net[0].bias)
    if RANK == 0:
        while not os.path.exists("reset"):
            time.sleep(0.01)
        learner.net.eval()
        evaluate(learner.net)  # the others' request interrupts this second one
        assert bias.max() < 2, bias
    learner.net.train()
    learner.loss().backward()
    bias.fill_(10)
    learner.optimizer.step()
    open("reset", "w").close()
    evaluate(learner.net)
    assert bias.min() > 9, bias
    assert_equal_on_all_ranks(learner.digest())


X = torch.ones(1, SIZE)

if __name__ == "__main__":
    dist.init_process_group("gloo")
    for name in sys.argv[1:]:
        globals()[name]()
        note("ended", name)
