"""Decides whether the calls that the ranks have made are one collective.

Under torchrun all ranks have the same gradients, so a script that branches on them takes the same
branch everywhere. Here one machine may skip a batch alone, and its next collective then meets an
unrelated one. All ranks see the same headers, so they all reach the same verdict.
"""

from __future__ import annotations

import struct
from typing import Mapping, NamedTuple

FORMAT = 2  # the first byte of a header; it is 0 or 1 in release 0.6
_NUMBERS = struct.Struct("<BQQIf????Q")


class Header(NamedTuple):
    """What a rank says about its call, before the first piece of its data."""

    call: str  # such as "all_reduce with SUM of 3 values (torch.float32)"
    line: str  # for messages
    size: int = 0  # of the data, in bytes
    step: int = 0
    site: int = 0  # CallSite.id
    waited_seconds: float = 0  # at this line so far
    is_common_site: bool = False  # in an earlier collective, all ranks have called from this site
    has_updated: bool = False  # an optimizer has stepped since the last backward pass
    may_be_uneven: bool = False  # the script has used Join, so ranks may differ in their steps
    is_late: bool = False  # AgentClient.is_late
    previous_step: int = 0  # of the collective before

    def encode(self) -> bytes:
        texts = f"{self.call}\0{self.line}\0".encode(errors="replace")
        return _NUMBERS.pack(FORMAT, *self[2:]) + texts

    @staticmethod
    def decode(value: bytes) -> tuple[Header, bytes]:
        """Also returns the data behind the header."""
        call, line, data = value[_NUMBERS.size :].split(b"\0", 2)
        return Header(call.decode(), line.decode(), *_NUMBERS.unpack_from(value)[1:]), data


def _have_uneven_inputs(first: Header, second: Header) -> bool:
    """Whether two ranks at different steps may still be making the same call.

    With Join they are. Without it torchrun would hang, but release 0.6 has run such scripts, so a
    small difference at one line is tolerated. A rank that has missed a periodic call instead
    reaches that line after twice the steps, or more.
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
    common_sites = first.is_common_site + second.is_common_site
    if first.has_updated != second.has_updated:  # one has skipped the rest of its step
        return common_sites == 0 and not first.call.startswith("all_")
    return common_sites < 2


def find_mismatch(headers: Mapping[int, Header]) -> str:
    """Takes headers by rank. Returns the error message, or "" if all belong together."""
    kinds: dict[Header, int] = {}  # the lowest rank of each, so that few pairs are left
    for rank, header in headers.items():
        kinds.setdefault(header._replace(size=0, waited_seconds=0), rank)
    for first in kinds:
        for second in kinds:
            if not belong_together(first, second):
                return _explain(kinds[first], first, kinds[second], second)
    return ""


def _explain(rank: int, first: Header, other_rank: int, second: Header) -> str:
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
