"""Fits a small network to a wave in JAX. It needs no PyTorch.

    weightmesh run --local 2 with_jax.py

A weightmesh.Mesh keeps the weights of several such processes in sync, and changes them in place.
But JAX never changes an array. So the weights live in a tree of NumPy arrays: each step reads them
there, and copies its result back. The lines that add weightmesh are marked (1), (2) and (3).
"""

from __future__ import annotations

from typing import Any

import jax  # type: ignore[import-not-found, unused-ignore]
import numpy

import weightmesh  # (1)

STEPS = 600
RATE = 0.05
WIDTHS = (1, 32, 32, 1)


def new_weights(random: numpy.random.Generator) -> dict[str, Any]:
    layers = [
        {"kernel": random.normal(0, inputs**-0.5, (inputs, outputs)), "bias": numpy.zeros(outputs)}
        for inputs, outputs in zip(WIDTHS, WIDTHS[1:])
    ]
    return {"layers": jax.tree.map(lambda array: numpy.array(array, numpy.float32), layers)}


def loss(weights: Any, x: Any) -> Any:
    """The mean squared error of the network against sin(2x)."""
    y = x
    for layer in weights["layers"][:-1]:
        y = jax.numpy.tanh(y @ layer["kernel"] + layer["bias"])
    last = weights["layers"][-1]
    return jax.numpy.mean((y @ last["kernel"] + last["bias"] - jax.numpy.sin(2 * x)) ** 2)


def learn(weights: Any, x: Any) -> Any:
    """One step of gradient descent. Returns the new weights."""
    return jax.tree.map(lambda w, slope: w - RATE * slope, weights, jax.grad(loss)(weights, x))


def main() -> None:
    weights, compiled = new_weights(numpy.random.default_rng(0)), jax.jit(learn)
    with weightmesh.Mesh(weights, local_steps="auto", checkpoint="wave.npz") as mesh:  # (2)
        random = numpy.random.default_rng(mesh.seed)  # each process gets other data
        for _ in mesh.until(STEPS):  # ends when the processes together have reached that step
            # On a CPU JAX may read the arrays where they are, so it must end before they change.
            learnt = jax.block_until_ready(compiled(weights, random.uniform(-2, 2, (64, 1))))
            jax.tree.map(numpy.copyto, weights, learnt)
            mesh.step()  # (3)
    print(f"{mesh.steps} steps, test loss {loss(weights, numpy.linspace(-2, 2)[:, None]):.4f}")


if __name__ == "__main__":
    main()
