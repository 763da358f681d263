"""Makes the training log of TRL count all ranks under `weightmesh run --ddp`.

TRL gathers its metrics in every pass, and each such gather would wait for the link. So they stay
within the machine (known_callers.py). This module combines the machines' values instead, with one
gather whenever the Trainer logs.
"""

from __future__ import annotations

import collections
import json
import weakref
from types import ModuleType
from typing import Any, NamedTuple
from collections.abc import Mapping, Sequence

import torch

from ..base.call_site import CallSite
from ..base.patching import Function, around, by_name
from ..run.rank import Rank

TRAINERS = {
    "trl.trainer.sft_trainer": "SFTTrainer",
    "trl.trainer.dpo_trainer": "DPOTrainer",
    "trl.trainer.reward_trainer": "RewardTrainer",
}

_Trainer = Any  # TRL is optional, so its types are not imported
# All ranks log from these methods of transformers. A script may also call `log` on one rank.
_COMMON_CALLERS = "_maybe_log_save_evaluate", "_finalize_training", "_inner_training_loop"
_TOTAL = "num_tokens"


class RankLog(NamedTuple):
    """What one rank has done since the last log."""

    metrics: Mapping[str, list[float]]  # of its machine, with one value for each pass
    weights: list[dict[str, int]]  # for each pass: the own tokens of which a metric is a mean
    tokens: int  # all of its own
    earlier_tokens: int  # of the whole job, up to the last log


def install(rank: Rank, module: ModuleType) -> None:
    kind = getattr(module, TRAINERS[module.__name__])
    logs: weakref.WeakKeyDictionary[_Trainer, RankLog] = weakref.WeakKeyDictionary()

    @around(kind, "compute_loss")
    def count(inner: Function, trainer: _Trainer, /, *rest: object, **named: object) -> object:
        if trainer.model.training and _has_local_metrics(rank, trainer):
            weights, tokens = _count_tokens(by_name(inner, (trainer, *rest), named)["inputs"])
            own = logs.get(trainer) or RankLog({}, [], 0, trainer._total_train_tokens)
            own.weights.append(weights)
            logs[trainer] = own._replace(tokens=own.tokens + tokens)
        return inner(trainer, *rest, **named)

    @around(kind, "log")
    def log(inner: Function, trainer: _Trainer, /, *rest: object, **named: object) -> object:
        caller = next((each for each in CallSite().functions if each != "log"), "")
        if caller in _COMMON_CALLERS and _has_local_metrics(rank, trainer):
            own = logs.pop(trainer, None) or RankLog({}, [], 0, trainer._total_train_tokens)
            message = json.dumps(own._replace(metrics=trainer._metrics["train"])).encode()
            with rank.passes.internal():
                gathered = rank.collectives.gather_present("the log", message)
            ranks = [RankLog(*json.loads(bytes(each))) for each in gathered.values()]
            # Ranks with tensor parallelism read the same tokens.
            tokens = sum(each.tokens for each in ranks) // getattr(trainer, "_tp_size", 1)
            trainer._total_train_tokens = max(each.earlier_tokens for each in ranks) + tokens
            trainer._metrics["train"].update(combine(ranks, trainer._total_train_tokens))
        return inner(trainer, *rest, **named)


def combine(ranks: Sequence[RankLog], total_tokens: int) -> dict[str, list[float]]:
    """Returns each metric's value in each pass, as a gather of all ranks would have given it."""
    passes: dict[str, dict[int, list[tuple[float, int]]]] = collections.defaultdict(dict)
    for rank in ranks:
        for name, values in rank.metrics.items():
            has_weights = len(values) == len(rank.weights)
            for k, value in enumerate(values):
                weight = rank.weights[k].get(name, 1) if has_weights else 1
                passes[name].setdefault(k, []).append((value, weight))
    return {
        name: [total_tokens] if name == _TOTAL else [_reduce(name, x) for x in each.values()]
        for name, each in passes.items()
    }


def _reduce(name: str, weighted: list[tuple[float, int]]) -> float:
    if name.startswith(("min_", "max_")):
        return (min if name.startswith("min_") else max)(value for value, _ in weighted)
    total = sum(weight for _, weight in weighted)
    return sum(value * weight for value, weight in weighted) / max(total, 1)


def _has_local_metrics(rank: Rank, trainer: _Trainer) -> bool:
    if not torch.distributed.is_initialized() or not hasattr(trainer, "_total_train_tokens"):
        return False
    return rank.agent.nnodes > 1 and not rank.agent.plan.is_exact


def _count_tokens(inputs: Mapping[str, torch.Tensor]) -> tuple[dict[str, int], int]:
    """Returns a batch's weights for the metrics that are means of tokens, and all its tokens."""
    mask = inputs.get("attention_mask")
    tokens = inputs["input_ids"].numel() if mask is None else int(mask.sum())
    if "labels" in inputs:
        predicted = judged = inputs["labels"][..., 1:] != -100
    elif "completion_mask" in inputs:  # the first half of the rows has the chosen answers
        predicted = inputs["completion_mask"][..., 1:]
        judged = predicted[: len(predicted) // 2]
    else:
        return {}, tokens
    return {"entropy": int(predicted.sum()), "mean_token_accuracy": int(judged.sum())}, tokens
