"""Whether a run trains from scratch or fine-tunes. The library decides: see weightmesh_regime."""

from __future__ import annotations

from typing import Any

VARIABLE = "WEIGHTMESH_REGIME"
NUMBERS = {"adaptive": 1, "pretraining": 2, "fine-tuning": 3}
_EFFECTS = {
    "adaptive": "only matrices that move too far for fine-tuning are orthogonalized",
    "pretraining": "the steps of matrices and embeddings are orthogonalized",
    "fine-tuning": "no step is orthogonalized",
}


def describe(number: int) -> str:
    name = next(name for name, each in NUMBERS.items() if each == number)
    return f"the outer optimizer's regime is {name}: {_EFFECTS[name]}"


def has_frozen_base(model: Any) -> bool:
    """The library sees only the trained weights, and new adapters look like a new model. A frozen
    copy of the trained weights, such as a target network, is no base."""
    parameters = model.parameters() if hasattr(model, "parameters") else ()
    return sum(-each.numel() if each.requires_grad else each.numel() for each in parameters) > 0
