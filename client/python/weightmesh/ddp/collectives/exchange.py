"""Exchange: moves the data of one collective under `weightmesh run --ddp`.

The first all-gather of the daemons has brought each rank's small data, or the *head* of large data.
The rest takes the daemons' data paths, through a *window* of the library (src/bulk/plan.h):

1. The ranks all-gather the addresses of their windows, and the bytes that they want.
2. The library moves and reduces the data.
3. The ranks all-gather whether they have succeeded. So all accept the result, or none.

If any rank has failed or is missing by then, the data travels in *pieces* instead, one all-gather
each. That is slower, but needs no data path, and goes on when machines die. Collectives within one
machine use pieces, too.
"""

from __future__ import annotations

import mmap
import os
import struct
from typing import Callable, NamedTuple, NoReturn
from collections.abc import Iterator, Mapping, Sequence

from ..._native import bulk
from ..._native.bulk import Buffer, Reduction
from ..base.daemon_client import NONE, Op
from ..base.keys import PIECES_MAX, Key
from ..base.reports import Progress, Reports
from .agent_client import AgentClient

# From the head of a rank's data, the bytes of that data which the caller needs.
Selector = Callable[[bytes], slice]

# Larger data takes the data paths. They cost about three more round trips, and save bytes.
SMALL_BYTES_MAX = 128 << 10
# The size of one piece of all ranks together. The ranks, the agent and the daemon each hold a few
# copies of that much. With less, a distant link would idle most of the time between two pieces.
_PIECES_BYTES = 8 << 20
_ELEMENT_BYTES_MAX = 16  # pieces are multiples of this, so that no tensor element is split
_WANT = struct.Struct("<3Q")  # a source's global rank, and a range of its bytes
# In steps 1 and 3, a rank's value begins with one of these. The reason follows a failure.
_SUCCESS, _FAILURE = b"+", b"-"


def _allocate(size: int) -> bytearray | memoryview:
    """A large buffer gets its pages as the data arrives, so the link need not wait for them."""
    if size <= SMALL_BYTES_MAX:
        return bytearray(size)
    return memoryview(mmap.mmap(-1, size, mmap.MAP_PRIVATE))


def _copy_overlap(
    piece: Buffer, offset: int, wanted: range, result: bytearray | memoryview
) -> None:
    """Copies the wanted bytes of the piece at `offset` to their place in `result`."""
    part = memoryview(piece)[max(wanted.start - offset, 0) : max(wanted.stop - offset, 0)]
    start = max(offset - wanted.start, 0)
    result[start : start + len(part)] = part


class Route(NamedTuple):
    """What all exchanges of one rank share. fail(message) saves the model, and raises."""

    agent: AgentClient
    reports: Reports
    window: bulk.Window
    fail: Callable[[str], NoReturn]


class Exchange:
    """`place` names the call in messages, and `source` is the only rank that has data, if any.

    The owner makes the first all-gather, with `gather` and `head`. It passes the result to `meet`,
    and then calls either `select` or `reduce`.
    """

    def __init__(
        self, route: Route, place: str, data: Buffer, source: int | None, is_local: bool
    ) -> None:
        self._route, self._place, self._data, self._is_local = route, place, data, is_local
        self._agent = agent = route.agent
        self._number, self._gathers = agent.collective_count, 0
        self._source = NONE if source is None else agent.layout.node_of(source)
        # The daemons accept only 1 / nnodes of their size limit from one machine, also for a
        # broadcast. So the pieces of a broadcast must shrink in jobs of 32 or more machines.
        all_ranks = agent.nnodes * max(agent.layout.sizes)
        senders = all_ranks if source is None else 1 + agent.nnodes // 32
        self._piece_bytes = _PIECES_BYTES // senders // _ELEMENT_BYTES_MAX * _ELEMENT_BYTES_MAX
        self._sizes: Mapping[int, int] = {}
        self.heads: Mapping[int, bytes] = {}
        self.is_small = False  # the heads are all the data
        self.present: list[int] = []  # the ranks whose data counts, ascending

    @property
    def head(self) -> bytes:
        """Of large data it is enough for a table with one offset for each rank, and the end."""
        is_small = len(self._data) <= min(SMALL_BYTES_MAX, self._piece_bytes)
        size = self._piece_bytes if is_small else 8 * (self._agent.world_size + 1)
        return bytes(self._data[: min(size, self._piece_bytes)])

    def gather(self, value: bytes, has_moved_data: bool = False) -> dict[int, bytes]:
        """Makes this collective's next all-gather. Returns the values by rank."""
        agent, key = self._agent, Key.of_collective(self._number, self._gathers)
        self._gathers += 1
        op = Op.LOCAL_GATHER if self._is_local else Op.ALL_GATHER
        request = agent.make_request(op, key, value)
        request = request._replace(source=self._source, has_moved_data=has_moved_data)
        return agent.values_by_rank(agent.complete(request))

    def meet(self, heads: Mapping[int, bytes], sizes: Mapping[int, int]) -> None:
        self.heads, self._sizes, self.present = heads, sizes, sorted(heads)
        self.is_small = sum(map(len, heads.values())) == sum(sizes.values())

    def select(self, select: Selector, into: Mapping[int, memoryview]) -> dict[int, Buffer]:
        """Returns the selected bytes of the ranks that were present throughout.

        A rank's large data is received straight `into` its buffer there, if that has the size.
        """
        if self.is_small:
            return {rank: head[select(head)] for rank, head in self.heads.items()}
        wanted = {k: range(self._sizes[k])[select(head)] for k, head in self.heads.items()}
        results = {
            k: into[k] if k in into and len(into[k]) == len(part) else _allocate(len(part))
            for k, part in wanted.items()
        }
        if not self._use_window(self.present, wanted, list(results.values()), None):
            for offset, pieces in self._pieces():
                for rank in results.keys() & pieces.keys():
                    _copy_overlap(pieces[rank], offset, wanted[rank], results[rank])
        whole: dict[int, Buffer] = {k: results[k] for k in self.present if k in results}
        # If no rank was present throughout, this rank's own data is all there is.
        return whole or {self._agent.rank: self._data[select(self.head)]}

    def reduce(self, reduction: Reduction, part: slice, members: Sequence[int]) -> Buffer:
        """Returns that part of the reduction over the present `members`, this rank among them."""
        wanted = range(len(self._data))[part]
        result = _allocate(len(wanted))
        ranks = [rank for rank in self.present if rank in members]
        if self.is_small or not self._use_window(ranks, {0: wanted}, [result], reduction):
            for offset, pieces in [(0, self.heads)] if self.is_small else self._pieces():
                own = self._data[offset : offset + self._piece_bytes]
                operands = [piece for k, piece in pieces.items() if k in members] or [bytes(own)]
                reduction.apply(operands, total := bytearray(len(operands[0])))
                _copy_overlap(total, offset, wanted, result)
        return result

    def _pieces(self) -> Iterator[tuple[int, Mapping[int, bytes]]]:
        """Yields each piece's offset, and its bytes from at least one rank."""
        piece_bytes, sizes = self._piece_bytes, self._sizes.values()
        if max(sizes) > (most := (PIECES_MAX - self._gathers) * piece_bytes):
            self._route.fail(f"{self._place} exceeds {most >> 20} MiB a rank. Split its data")
        progress = Progress(self._place)
        for offset in range(0, max(sizes), piece_bytes):
            progress.show(sum(min(offset, each) for each in sizes), sum(sizes))
            received = self.gather(own := bytes(self._data[offset : offset + piece_bytes]))
            # A rank that has missed one piece is left out from then on, as its data has a gap.
            pieces = {k: received[k] for k in self.present if k in received}
            pieces = pieces or {self._agent.rank: own}
            self.present = list(pieces)
            yield offset, pieces

    def _use_window(
        self,
        ranks: Sequence[int],
        wanted: Mapping[int, range],
        results: Sequence[Buffer],
        reduction: Reduction | None,
    ) -> bool:
        """Fills `results` with the `wanted` bytes of `ranks`. Returns False if any rank has not."""
        if self._is_local:
            return False
        window, has_succeeded = self._route.window, False
        try:
            try:
                own = _SUCCESS + window.open(os.environ["WEIGHTMESH_SOCKET"])
                own += b"".join(_WANT.pack(k, x.start, x.stop) for k, x in wanted.items() if x)
            except bulk.WindowError as error:
                own = _FAILURE + str(error).encode()
            if self._have_all_succeeded(offers := self.gather(own)):
                own = self._move(self._describe(ranks, offers, reduction), ranks, results)
                has_succeeded = self._have_all_succeeded(self.gather(own, has_moved_data=True))
        finally:
            if not has_succeeded:
                window.close()
        return has_succeeded and self._agent.rank in ranks

    def _describe(
        self, ranks: Sequence[int], offers: Mapping[int, bytes], reduction: Reduction | None
    ) -> bulk.Call:
        """Turns the values of step 1 into the library's terms."""
        places, layout = {rank: k for k, rank in enumerate(ranks)}, self._agent.layout
        cut = len(_SUCCESS) + bulk.ADDRESS_BYTES
        members = [
            bulk.Rank(offers[k][len(_SUCCESS) : cut], layout.node_of(k), self._sizes[k])
            for k in ranks
        ]
        wants = [
            bulk.Want(places[reader], 0 if reduction else places[source], begin, end)
            for reader in ranks
            for source, begin, end in _WANT.iter_unpack(offers[reader][cut:])
        ]
        return bulk.Call(self._number, members, wants, reduction)

    def _move(self, call: bulk.Call, ranks: Sequence[int], results: Sequence[Buffer]) -> bytes:
        """Does step 2, and returns this rank's value for step 3."""
        window, progress = self._route.window, Progress(self._place)
        if self._agent.rank not in ranks:
            return _FAILURE  # the others have gone on while this machine was cut off

        def advance(seconds: float) -> bool:
            done, total = window.run(seconds)
            progress.show(done, total)
            return done == total

        try:
            window.begin(call, ranks.index(self._agent.rank), self._data, results)
            self._agent.wait_for_data(advance)
        except bulk.WindowError as error:
            return _FAILURE + str(error).encode()
        return _SUCCESS

    def _have_all_succeeded(self, values: Mapping[int, bytes]) -> bool:
        """Tells the user of a failure, unless a machine has come or gone, which others report."""
        if sorted(values) != self.present:
            return False
        failures = [(k, x[1:].decode()) for k, x in values.items() if x.startswith(_FAILURE)]
        if failures:
            # This rank's own reason is more likely the cause than a consequence on another one.
            rank, reason = min(failures, key=lambda each: each[0] != self._agent.rank)
            self._route.reports.on_slow_path(self._place, f"on rank {rank}, {reason}")
        return not failures
