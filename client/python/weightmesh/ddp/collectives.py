"""Collectives: all-gathers of bytes among all ranks, of which the script's calls are made."""

from __future__ import annotations

import json
import re
import struct
import time
import zlib
from typing import Any, Callable, NamedTuple

from .account import Account, name_ranks
from .link import Link
from .seat import NONE, Ask, Key
from .words import Site

MACHINE_BYTES_MAX, WORLD_BYTES_MAX = 16 << 20, 256 << 20
_REPLAYED_BYTES_MAX = 32 << 10
# In each step transformers counts tokens to scale its gradients, and Lightning looks for SIGTERM.
# Both concern only the ranks that average gradients.
_AT_HOME = {"_get_num_items_in_batch", "_broadcast_sigterm_tensor"}
# The gather whose value Loop.foresee knows. It travels with the one before, and saves a wait.
_FORESEEN = "store_flos"
_HEAD = struct.Struct("<?QfQ")


def _is_from_any(site: Site) -> bool:
    """In these broadcasts of accelerate and Lightning, each rank has a usable value."""
    if site.functions[:1] == ["broadcast"] and len(site.calls) > 1:
        return bool(re.search(r"(lightning/pytorch|pytorch_lightning)/", site.calls[1][0]))
    return "synchronize_rng_state" in site.functions


class _Part(NamedTuple):
    """What one rank sends."""

    is_late: bool
    step: int
    waited_seconds: float  # at this place so far
    size: int  # of the data, which is left out if it is too large
    call: str
    data: bytes

    def encode(self) -> bytes:
        return _HEAD.pack(*self[:4]) + self.call.encode() + b"\n" + self.data

    @staticmethod
    def decode(value: bytes) -> _Part:
        is_late, step, seconds, size = _HEAD.unpack_from(value)
        call, _, data = value[_HEAD.size :].partition(b"\n")
        return _Part(is_late, step, seconds, size, call.decode(), data)


class Collectives:
    """A `call` describes a collective, is equal on all ranks, and begins with its name.
    before_failure() runs on all ranks when an absent one makes a call fail."""

    def __init__(self, link: Link, account: Account, before_failure: Callable[[], None]) -> None:
        self._link, self._account, self._before_failure = link, account, before_failure
        self.bytes_max = min(MACHINE_BYTES_MAX // link.ranks, WORLD_BYTES_MAX // link.size)
        # The results before the training, which a late machine gets in place of its own calls.
        self.replayed: dict[int, list[dict[int, bytes]]] = {}
        self.replay_room = _REPLAYED_BYTES_MAX
        self.foresee: Callable[[Site], bytes] = lambda site: b""
        self._ahead: tuple[int, bytes, list[bytes]] = -1, b"", []  # count, own value, results

    def gather(self, call: str, data: bytes) -> list[bytes]:
        """By rank. The first present rank stands in for an absent one, so a mean stays a mean."""
        link, site = self._link, Site()
        if _AT_HOME.intersection(site.functions):
            return [*self._exchange(Ask.AT_HOME, call, data, site).values()] * link.machines
        (count, foreseen, results), self._ahead = self._ahead, (-1, b"", [])
        if (count, foreseen) == (link.collectives, data) and _FORESEEN in site.functions:
            return results
        ahead = self.foresee(site)
        values = self._collect(call, ahead + data, site)
        if len(values) < link.size and data:
            self._note_absence(call, site, [k for k in range(link.size) if k not in values])
        stand_in = values[min(values)]
        whole = [values.get(rank, stand_in) for rank in range(link.size)]
        self._ahead = link.collectives, ahead, [each[: len(ahead)] for each in whole]
        return [each[len(ahead) :] for each in whole]

    def broadcast(self, call: str, read: Callable[[], bytes], source: int) -> bytes:
        link, site = self._link, Site()
        call += f" from rank {source}"
        if not 0 <= source < link.size:
            raise ValueError(f"{call}: the world has {link.size} ranks")
        if _AT_HOME.intersection(site.functions):
            return self._exchange(Ask.AT_HOME, call, read(), site)[link.seat * link.ranks]
        if source == 0 and _is_from_any(site):
            values = self._collect(call, b"" if link.local_rank else read(), site, is_of_one=True)
            return values[min(values)]
        values = self._collect(call, read() if link.rank == source else b"", site, source, True)
        if source not in values:
            self._before_failure()
            raise RuntimeError(
                f"{call} at {site} cannot be estimated, and that rank is absent. Start all "
                "machines again, with the script's own option to resume"
            )
        return values[source]

    def compare(self, name: str, value: Any) -> dict[int, Any]:
        """For this package's own plain values. By seat, from each present machine's first rank."""
        values = self._exchange(Ask.GATHER, name, json.dumps(value).encode(), Site())
        ranks = self._link.ranks
        return {k // ranks: json.loads(each) for k, each in values.items() if k % ranks == 0}

    def check_size(self, call: str, size: int) -> None:
        if size > self.bytes_max:
            raise RuntimeError(
                f"{call} at {Site()} has {size / 2**20:.1f} MiB, and --ddp has a limit of "
                f"{self.bytes_max / 2**20:.3g} MiB a rank, because it crosses the slow link. Send "
                "sums or smaller parts, and leave weights and gradients to DistributedDataParallel"
            )

    def _collect(
        self, call: str, data: bytes, site: Site, source: int = NONE, is_of_one: bool = False
    ) -> dict[int, bytes]:
        name = zlib.crc32(" ".join([call, *site.functions]).encode())
        if self._link.is_away:
            values = self._exchange(Ask.AT_HOME, call, data, site)
            return self.replayed[name].pop(0) if self.replayed.get(name) else values
        values = self._exchange(Ask.GATHER, call, data, site, source)
        kept = [each for each in values.items() if each[1]][: 1 if is_of_one else None]
        size = sum(len(value) + 32 for _, value in kept)
        if 0 < size <= self.replay_room:
            self.replay_room -= size
            self.replayed.setdefault(name, []).append(dict(kept))
        return values

    def _exchange(
        self, ask: Ask, call: str, data: bytes, site: Site, source: int = NONE
    ) -> dict[int, bytes]:
        """The values of the present ranks, or this rank's own if no other is known."""
        link, place, began = self._link, f"{call.split()[0]} at {site}", time.monotonic()
        sent = data if len(data) <= self.bytes_max else b""
        waited = self._account.waited[place]
        own = _Part(bool(link.memo), link.passes.step, waited, len(data), call, sent)
        seat = NONE if source == NONE else source // link.ranks
        answer = link.ask(ask, Key(link.collectives), own.encode(), seat)
        link.collectives += ask == Ask.GATHER
        parts = {k: _Part.decode(x) for k, x in link.by_rank(answer).items()} or {link.rank: own}
        # A late machine that has gone astray must not end the others.
        for rank, part in parts.items():
            if part.call != call and part.is_late <= own.is_late:
                raise RuntimeError(
                    f"rank {link.rank} calls {call} at {site}, but rank {rank} calls {part.call}. "
                    "All ranks must make the same calls in one order, as under torchrun"
                )
        parts = {k: part for k, part in parts.items() if part.call == call} or {link.rank: own}
        self.check_size(call, max(part.size for part in parts.values()))
        if ask == Ask.GATHER:
            # With uneven inputs, ranks come to the same place after different numbers of steps.
            link.passes.step = max(own.step, *(part.step for part in parts.values()))
        if ask == Ask.GATHER and len(parts) == link.size:  # the wait for a dead rank is no cost
            cost = min(part.waited_seconds for part in parts.values())
            self._account.note_wait(place, time.monotonic() - began, cost)
        return {rank: part.data for rank, part in parts.items()}

    def _note_absence(self, call: str, site: Site, absent: list[int]) -> None:
        place = f"{call.split()[0]} at {site}"
        if self._link.plan.is_exact:
            self._before_failure()
            raise RuntimeError(
                f"{place} lacks {name_ranks(absent)}. Start all machines again, or omit "
                "--exact-collectives to go on with an estimate"
            )
        self._account.note_estimate(place, absent)
