"""What a late machine gets from the others, as JSON: a *memo* with its seat, and their position
when it is ready to train."""

from __future__ import annotations

import base64
import json
from typing import Any, Dict, List

from .._state.encoding import NeedsTransfer, decode, encode
from .._state.objects import Joiner, Split
from .link import Link
from .loops import Loop
from .replica import Terms
from .words import refuse

Replayed = Dict[int, List[Dict[int, bytes]]]  # as in Collectives


def _convert(replayed: Any, convert: Any) -> Any:
    return {
        int(name): [{int(rank): convert(x) for rank, x in each.items()} for each in results]
        for name, results in replayed.items()
    }


def write_memo(terms: Terms, replayed: Replayed) -> bytes:
    return json.dumps([terms, _convert(replayed, lambda x: base64.b64encode(x).decode())]).encode()


def read_memo(memo: bytes) -> tuple[Terms, Replayed]:
    terms, replayed = json.loads(memo)
    return Terms(*terms), _convert(replayed, base64.b64decode)


def write_position(link: Link, loop: Loop, bytes_max: int) -> bytes:
    """A position that cannot travel ends only the late machine."""
    try:
        split = Split(loop.position())
        position = encode([split.data, split.notes], "the Trainer's state")
        if len(text := json.dumps([link.collectives, link.runs, position])) > bytes_max:
            raise NeedsTransfer
    except (NeedsTransfer, TypeError) as error:
        text = json.dumps(str(error) or "the state of the Trainer and its callbacks is too large")
    return text.encode()


def read_position(data: bytes, link: Link, loop: Loop) -> Any:
    """Sets the counts of `link`."""
    if isinstance(found := json.loads(data), str):
        refuse(f"it cannot come back, because {found}", "Resume with all machines")
    link.collectives, link.runs, position = found
    return Joiner(loop.position()).join(*decode(position))
