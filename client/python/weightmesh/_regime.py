"""The *regime* of the outer optimizer under "auto": pretraining, fine-tuning or adaptive.

It decides which outer updates are orthogonalized, as in Muon. The C library chooses it from the
initial weights unless the user does: see weightmesh_regime. This module has its names and messages.
"""

from __future__ import annotations

VARIABLE = "WEIGHTMESH_REGIME"  # set by `weightmesh run --regime`
NUMBERS = {"adaptive": 1, "pretraining": 2, "fine-tuning": 3}  # the values of weightmesh_regime
_EFFECTS = {
    "adaptive": "only matrices that move too far for fine-tuning are orthogonalized",
    "pretraining": "the steps of matrices and embeddings are orthogonalized",
    "fine-tuning": "no step is orthogonalized",
}


def describe(number: int) -> str:
    name = next(name for name, each in NUMBERS.items() if each == number)
    return f"the outer optimizer's regime is {name}: {_EFFECTS[name]}"


def has_frozen_base(model: object) -> bool:
    """Whether most parameters are frozen, as with LoRA. The run then counts as fine-tuning.

    The library cannot tell, because it sees only the trained weights, and new adapters look like a
    new model. A frozen copy of the same size as the trained weights, such as a target network, does
    not count.
    """
    parameters = model.parameters() if hasattr(model, "parameters") else ()
    return sum(-each.numel() if each.requires_grad else each.numel() for each in parameters) > 0
