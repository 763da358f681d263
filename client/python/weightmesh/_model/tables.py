"""Finds a module's *tables*: large embeddings, and the output layers that match them.

Under Mesh(local_steps="auto") an *outer optimizer* applies the averaged updates of all replicas to
their common model. It orthogonalizes the updates of matrices, as Muon does. It treats tables
differently, because most of their rows belong to rare tokens. The C library sees only shapes, so
this module tells it which parameters are tables.
"""

from __future__ import annotations

import collections

from torch import nn

# Up to 256 rows, an embedding is treated like any matrix. A vocabulary of characters has no rare
# rows to protect, and sixteen replicas of a GPT learn clearly more if it is orthogonalized.
_ROWS_MIN = 257


def find_tables(module: nn.Module) -> set[int]:
    """Returns the id() of each table's parameter.

    An output layer is a Linear with the shape of an embedding. A hidden layer may have that shape
    by chance, as when there are as many positions as features. So the Linear must be the last one,
    or else the only one of its shape and not square.
    """
    tables = [x for x in _matrices(module, nn.Embedding, nn.EmbeddingBag) if len(x) >= _ROWS_MIN]
    linears = _matrices(module, nn.Linear)
    shapes = {each.shape for each in tables}
    counts = collections.Counter(each.shape for each in linears)
    for each in linears:
        stands_out = counts[each.shape] == 1 and each.shape[0] != each.shape[1]
        if each.shape in shapes and (each is linears[-1] or stands_out):
            tables.append(each)
    return set(map(id, tables))


def find_output_layers(module: nn.Module) -> list[nn.Parameter]:
    """The weights of the tables that compute logits, which may be tied to an embedding."""
    tables = find_tables(module)
    return [each for each in _matrices(module, nn.Linear) if id(each) in tables]


def _matrices(module: nn.Module, *kinds: type[nn.Module]) -> list[nn.Parameter]:
    layers = [each for each in module.modules() if isinstance(each, kinds)]
    return [x for each in layers for x in each.parameters(recurse=False) if x.dim() == 2]
