"""The *regime* of the outer optimizer: pretraining, fine-tuning or adaptive.

With local_steps="auto", machines train on their own for a while, and an *outer optimizer* then
applies their combined update to the global model. The regime decides which of those updates are
orthogonalized, as in Muon. The C library chooses it from the initial weights unless the user does:
see weightmesh_regime. This module has its names and messages.
"""

from __future__ import annotations

VARIABLE = "WEIGHTMESH_REGIME"  # set by `weightmesh run --regime`
NUMBERS = {"adaptive": 1, "pretraining": 2, "fine-tuning": 3}  # the values of weightmesh_regime
_EFFECTS = {
    "adaptive": "only matrices that move too far for fine-tuning are orthogonalized",
    "pretraining": "the steps of matrices and embeddings are orthogonalized, and Adam's beta2 is "
    "raised for an output layer of tokens",
    "fine-tuning": "no step is orthogonalized",
}


def describe(number: int) -> str:
    """The line for the user about the regime with this number."""
    name = next(name for name, each in NUMBERS.items() if each == number)
    return f"the outer optimizer's regime is {name}: {_EFFECTS[name]}"


def has_frozen_base(model: object) -> bool:
    """Whether most parameters are frozen, as with LoRA. The run then counts as fine-tuning.

    The library cannot tell, because it sees only the trained weights, and new adapters look like a
    new model. A frozen copy of the same size as the trained weights, such as a target network, does
    not count.
    """
    parameters = list(model.parameters()) if hasattr(model, "parameters") else []
    trained: int = sum(each.numel() for each in parameters if each.requires_grad)
    frozen: int = sum(each.numel() for each in parameters if not each.requires_grad)
    return frozen > trained
