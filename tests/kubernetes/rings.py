"""What the tests know of deploy/kubernetes/ddp/script/train.py, the example torchrun script."""

from __future__ import annotations

import re


def end_only_after_a_restart(script: str) -> str:
    """Changes the last epoch, so that an eviction cannot come too late on any machine.

    The first start trains for ever. A start that resumes from a checkpoint makes two more epochs.
    """
    assert script.count("EPOCHS + 1") == 1
    return script.replace("EPOCHS + 1", "finished + 3 if finished else 10**9")


def last_accuracy(output: str) -> float:
    """In percent."""
    return float(re.findall(r"epoch \d+: ([\d.]+) % correct", output)[-1])
