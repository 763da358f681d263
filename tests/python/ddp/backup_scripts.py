"""torchrun scripts that restore a backup of a model with BatchNorm. The argument names a function.

ddp_unusual_test.py runs these under `weightmesh run --ddp`, where an evaluation averages the
machines' weights and running statistics. A backup from before that average must not undo it.
"""

import sys

import torch
from plain_scripts import RANK, SIZE, note, unseen
from torch import distributed as dist
from torch.nn.parallel import DistributedDataParallel


def trained_model():
    net = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8))
    model, optimizer = DistributedDataParallel(net), torch.optim.SGD(net.parameters(), 0.01)
    for _ in range(4):
        model.zero_grad()
        model(torch.randn(4, 8) + RANK).pow(3).sum().backward()
        optimizer.step()
    return model


def restores_old_statistics():
    """Rank 0 restores a copy of its model from before the average, with its running statistics."""
    model = trained_model()
    tensors = [*model.parameters(), *model.buffers()]
    backup = [unseen(each).clone() for each in tensors]
    model.eval()
    for each, old in zip(tensors, backup) if RANK == 0 else ():
        unseen(each).copy_(old)
    with torch.no_grad():
        note("evaluated", model(torch.ones(2, 8)).tolist())


def restores_one_backup_after_two_averages(restoring_ranks=range(SIZE)):
    """Some ranks restore it between the two as well. That causes the second average."""
    model = trained_model()
    tensors = [*model.parameters(), *model.buffers()]
    backup = [unseen(each).clone() for each in tensors]

    def evaluate():
        with torch.no_grad():
            return model.module.eval()(torch.ones(2, 8))

    def restore():
        for each, old in zip(tensors, backup):
            unseen(each).copy_(old)

    averaged = evaluate()
    if RANK in restoring_ranks:
        restore()
        evaluate()
    dist.barrier()
    restore()
    torch.testing.assert_close(evaluate(), averaged)


def restores_one_backup_after_another_machines_average():
    restores_one_backup_after_two_averages(restoring_ranks=(0, 1))


if __name__ == "__main__":
    dist.init_process_group("gloo")
    globals()[sys.argv[1]]()
