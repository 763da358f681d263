"""Decides whether the calls that the ranks have made are parts of one collective.

Under torchrun all ranks have the same gradients, so a script that branches on them takes the same
branch everywhere. Under `weightmesh run --ddp` gradients differ between machines. One machine may
then skip a batch alone, and its next collective meets an unrelated one. That must be an error and
not a wrong result.

So each rank sends a Header with its data. All ranks see the same headers, so they all reach the
same verdict. A *site* is the place in the script from which a rank calls, and a *step* is a
backward pass in which DDP has averaged gradients.
"""

from __future__ import annotations

import struct
from typing import NamedTuple
from collections.abc import Mapping

_NUMBERS = struct.Struct("<QQIf????Q")  # the fields of Header from `size` on


class Header(NamedTuple):
    """What a rank says about its call, before the head of its data."""

    call: str  # such as "all_reduce with SUM of 3 values (torch.float32)"
    line: str  # the script's file and line, for messages
    size: int = 0  # of the data, in bytes
    step: int = 0
    site: int = 0  # a hash of the call stack
    waited_seconds: float = 0  # how long this rank has waited at this line so far
    is_common_site: bool = False  # in an earlier collective, all ranks have called from this site
    has_updated: bool = False  # an optimizer has stepped since the last backward pass
    may_be_uneven: bool = False  # the script has used Join, so ranks may differ in their steps
    is_late: bool = False  # its machine has joined after the training began
    previous_step: int = 0  # the step of the previous collective

    def encode(self) -> bytes:
        texts = f"{self.call}\0{self.line}\0".encode(errors="replace")
        _call, _line, *numbers = self
        return _NUMBERS.pack(*numbers) + texts

    @staticmethod
    def decode(value: bytes) -> tuple[Header, bytes]:
        """Returns the header, and the data that follows it."""
        call, line, data = value[_NUMBERS.size :].split(b"\0", 2)
        return Header(call.decode(), line.decode(), *_NUMBERS.unpack_from(value)), data


def _have_uneven_inputs(first: Header, second: Header) -> bool:
    """Whether two ranks at different steps may still be making the same call.

    They may if the script uses PyTorch's Join for uneven inputs. Without Join torchrun would hang,
    but here such a script can finish, so a small difference at one line is tolerated. A rank that
    has missed a periodic call is not: it has made at least twice the steps since the previous one.
    """
    if first.may_be_uneven or second.may_be_uneven:
        return True
    previous = max(first.previous_step, second.previous_step)
    fewer, more = sorted(each.step - previous for each in (first, second))
    are_between_updates = first.has_updated and second.has_updated
    return first.site == second.site and are_between_updates and more < 2 * fewer


def belong_together(first: Header, second: Header) -> bool:
    """Whether the calls of two ranks are parts of one collective."""
    if first.call != second.call:
        return False
    if first.step != second.step and not _have_uneven_inputs(first, second):
        return False  # DDP forces the same backward passes on all ranks
    # Ranks may use different lines, as in `if rank == 0: broadcast(x) else: broadcast(y)`.
    if first.site == second.site or first.call == "barrier":
        return True
    if first.has_updated != second.has_updated:
        # One rank has probably skipped the rest of its step. Only collectives with a root, at two
        # lines that the ranks have never shared, get the benefit of the doubt.
        has_common_site = first.is_common_site or second.is_common_site
        return not has_common_site and not first.call.startswith("all_")
    # If all ranks have used each of the two lines together before, these are two collectives.
    return not (first.is_common_site and second.is_common_site)


def find_mismatch(headers: Mapping[int, Header]) -> str:
    """Takes headers by rank. Returns the error message, or "" if all belong together."""
    # Each distinct header with its lowest rank. Most are equal, so few pairs are compared.
    kinds: dict[Header, int] = {}
    for rank, header in headers.items():
        kinds.setdefault(header._replace(size=0, waited_seconds=0), rank)
    for first in kinds:
        for second in kinds:
            if not belong_together(first, second):
                return _explain(kinds[first], first, kinds[second], second)
    return ""


def _explain(rank: int, first: Header, other_rank: int, second: Header) -> str:
    """The error message for two ranks that have made different calls."""
    text = (
        f"rank {rank} calls {first.call} at {first.line}, but rank {other_rank} calls "
        f"{second.call} at {second.line}. "
    )
    if first.step != second.step:
        text += f"They have made {first.step} and {second.step} backward passes. "
    text += "All ranks must make the same calls in one order, as under torchrun"
    if first.step or second.step:
        text += (
            ". Under --ddp, gradients and weights differ between machines. If the script skips a "
            "batch because of them, all_reduce that decision first. For uneven inputs, use Join"
        )
    return text
