"""Names for the types of the values that a script gives to a Mesh.

PyTorch and NumPy are both optional, so only a type checker imports them here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, Union
from collections.abc import Hashable, Mapping

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray

Array = Union["torch.Tensor", "NDArray[Any]"]
Model = Union["torch.nn.Module", Mapping[str, "NDArray[Any]"]]
# A key of Mesh's `state`. It is usually a string, such as "optimizer".
StateKey = Hashable


class Stateful(Protocol):
    """A value of Mesh's `state`, such as an optimizer or a data loader."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> object: ...


class Scheduler(Stateful, Protocol):
    """A learning rate scheduler. It need not derive from PyTorch's class."""

    last_epoch: int  # the number of its steps

    def step(self) -> object: ...
