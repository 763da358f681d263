"""Computes the accuracies with which the demo's report compares the gossiping replicas.

It runs the example trainer up to three more times, in parallel and without any daemon:

- to evaluate the mean of the replicas' final weights;
- to train with exact averaging of the gradients, as all-reduce does;
- to train the replicas without any communication.

The last two are the *baselines*, which --no-baselines leaves out.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any
from collections.abc import Sequence

from .options import Options
from .trainer import Trainer, flags


def score(options: Options, folder: Path, weights: Sequence[Path]) -> dict[str, Any]:
    """Returns these parts of the report. `weights` are the replicas' files. Raises Failure."""
    names = ["evaluation"]
    if options.baselines:
        names += ["allreduce", "none"]  # also the values of the trainer's --method
    trainers = [Trainer(options, n, folder / f"{n}.log", folder / f"{n}.json") for n in names]
    evaluation, *baselines = trainers
    evaluation.start("--evaluate", *map(str, weights), prints_result=True)
    for trainer in baselines:
        trainer.start(
            *flags(method=trainer.name, replicas=options.nodes, workers=options.workers),
            *flags(rounds=options.rounds, seed=options.seed, result=trainer.result),
        )
    for trainer in trainers:
        trainer.wait()
    scores = evaluation.read("mean_model_accuracy")
    if baselines:
        exact, alone = baselines
        if options.nodes == 1:  # the trainer then writes another format
            accuracy = alone.read("accuracy")["accuracy"]
            apart = {"accuracies": [accuracy], "mean_model_accuracy": accuracy}
        else:
            apart = alone.read("accuracies", "mean_model_accuracy")
        apart["mean_accuracy"] = sum(each / options.nodes for each in apart["accuracies"])
        scores.update(all_reduce=exact.read("accuracy"), no_communication=apart)
    return scores
