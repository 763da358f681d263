"""The outer optimizer: makes the average of many local steps as good as that of every step."""
from __future__ import annotations


class OuterOptimizer:
    """Nesterov's momentum over exchanges, as in DiLoCo (arXiv 2311.08105).

    With `slow` the weights after the last exchange, and w the average after this one:

        change = slow - w
        velocity = momentum * velocity + change
        slow = slow - rate * (change + momentum * velocity)

    and the model goes on from `slow`. It takes 8 bytes a parameter while it is in use. The weights
    are lists of NumPy arrays or of torch tensors, float32, and are changed in place.
    """

    def __init__(self, momentum: float, rate: float):
        self.momentum = momentum
        self.rate = rate
        self.slow = None  # None: there is no last exchange to compare with
        self.velocity = None

    def forget(self) -> None:
        """The next exchange counts as the first: its average is taken as it is."""
        self.slow = self.velocity = None

    def begin(self, weights) -> None:
        """Starts from these weights, without any velocity."""
        self.slow = [_copy(value) for value in weights]
        self.velocity = [_copy(value) for value in weights]
        for velocity in self.velocity:
            velocity[...] = 0

    def take(self, weights) -> None:
        """Goes on from these weights, which all replicas have agreed on, and keeps the velocity."""
        for slow, value in zip(self.slow, weights):
            slow[...] = value

    def step(self, weights, gaps=()) -> None:
        """Replaces the average by the new slow weights. `gaps` are from Weights.gaps: there is no
        average there, so the weights stay as they are, and the momentum ends."""
        if self.slow is None:
            self.begin(weights)
            return
        for k, part in gaps:
            _flat(self.slow[k])[part] = _flat(weights[k])[part]
            _flat(self.velocity[k])[part] = 0
        for value, slow, velocity in zip(weights, self.slow, self.velocity):
            change = slow - value
            velocity *= self.momentum
            velocity += change
            # The formula above with slow = value + change. In this form rate 1 and momentum 0 leave
            # the average as it is, to the last bit.
            if self.rate != 1:
                value += (1 - self.rate) * change
            if self.momentum != 0:
                value -= self.rate * self.momentum * velocity
            slow[...] = value


def _flat(value):
    """A view of the elements in the order of memory."""
    return value.as_strided([value.numel()], [1]) if hasattr(value, "clone") else value.reshape(-1)


def _copy(value):
    return value.clone() if hasattr(value, "clone") else value.copy()
