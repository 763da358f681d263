"""Collectives: all-gathers, broadcasts and reductions of bytes between all ranks of the job.

Under `weightmesh run --ddp`, every collective of torch.distributed that spans machines is built
from these three. Each begins with an all-gather of the machines' daemons. That carries a Header, by
which all ranks check that they have made the same call, and the data if it is small. An Exchange
moves larger data. There are five special cases:

- A job that deals its work may run a framework's code in a *narrowed* world, which has only the
  present ranks (present_world.py).
- With --keep-going, a rank whose machine has died is *absent*. A reduction uses the present ranks,
  and in a gather the lowest present rank's data stands in.
- A *late* machine, which joins a running job, cannot repeat the collectives of the script's setup.
  So their results are recorded on the other machines, and it replays them.
- Some calls of known frameworks need no other machine, and stay within this one.
- transformers gathers two numbers in a row for each line of its log. The second is predicted and
  sent along with the first, which saves a round trip.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.

A *site* is the call stack of the script's call. `agent.is_joining` is true on a late machine until
its first step, and `agent.plan.is_exact` stands for --exact-collectives.
"""

from __future__ import annotations

import bisect
import contextlib
import itertools
import json
import time
import zlib
from typing import Callable, NamedTuple, NoReturn, TypeVar
from collections.abc import Iterator, Mapping, Sequence

from ..._native.bulk import Buffer, Reduction, Window
from ..base.call_site import CallSite
from ..base.daemon_client import Op
from ..base.reports import Reports, name_ranks
from . import known_callers, matching
from .agent_client import AgentClient
from .exchange import Exchange, Route, Selector
from .matching import Header

T = TypeVar("T")
# By a hash of the call: the results of collectives before the training, each by rank.
Recording = dict[int, list[dict[int, bytes]]]

# As base64 the recording must fit the daemon's limit, collective::kJoinInfoBytesMax.
_RECORDED_BYTES_MAX = 32 << 10
_RECORDED_OVERHEAD_BYTES = 32  # what each recorded value is charged besides its own bytes
# The function of transformers that makes the second of those two gathers.
_PREDICTED_CALLER = "store_flos"


def select_all(head: bytes) -> slice:
    return slice(None)


def select_nothing(head: bytes) -> slice:
    return slice(0)


class MembersChanged(Exception):
    """A collective of the narrowed world has met other ranks than expected."""


class _Call(NamedTuple):
    """One collective of the script."""

    description: str  # equal on all ranks; its first word is the collective's name
    site: CallSite
    source: int | None = None  # the only rank that has data
    is_metric: bool = False  # of the training log, for which this machine's values will do
    needs_all_ranks: bool = True  # its result has a part from each

    @property
    def place(self) -> str:
        """The collective's name and the script's line, for messages."""
        return f"{self.description.split()[0]} at {self.site}"

    @property
    def is_machine_local(self) -> bool:
        """Whether only this machine's ranks take part.

        Besides metrics, that holds for the token count of transformers and for Lightning's check
        for SIGTERM, which both run in each step.
        """
        return self.is_metric or known_callers.concerns_one_machine(self.site)


class Collectives:
    """One rank's collectives. Each call blocks until it is complete.

    save_model() runs on all ranks before a collective raises an error.
    """

    def __init__(self, agent: AgentClient, reports: Reports, save_model: Callable[[], None]):
        self._agent, self._reports, self._save_model = agent, reports, save_model
        self._route = Route(agent, reports, Window(), self.fail)
        # The ids of the script's lines from which all ranks have once called together.
        self._common_sites: set[int] = set()
        # A late machine gets these results in place of those of its own calls.
        self.recording: Recording = {}
        self._recording_room = _RECORDED_BYTES_MAX  # the bytes that are left; 0 ends the recording
        self.has_recorded_all = True
        # The ranks of the narrowed world. They change in the same collective on all machines.
        self.members = sorted(set(range(agent.world_size)).difference(agent.absent_ranks()))
        self.is_narrowed = False
        # Gets the place of a call across machines, and whether its result needs all ranks.
        self.before_script_call: Callable[[str, bool], None] = lambda place, needs_all: None
        # Returns this rank's data for the gather after the one at a site; empty if it is unknown.
        self.predict_next_gather: Callable[[CallSite], bytes] = lambda site: b""
        # At most one entry: the result of that next gather. Its key is the count of collectives at
        # which the gather is expected, and the data that this rank has predicted.
        self._predicted: dict[tuple[int, bytes], list[Buffer]] = {}

    @property
    def narrowed_rank(self) -> int:
        """A late machine is not among the members until their first collective has shown it."""
        return min(bisect.bisect_left(self.members, self._agent.rank), len(self.members) - 1)

    @property
    def _ranks(self) -> Sequence[int]:
        """Those for which a gather has a value."""
        return self.members if self.is_narrowed else range(self._agent.world_size)

    def stop_recording(self) -> None:
        """Call it when the training begins.

        A late machine replays only the collectives before that.
        """
        self._recording_room = 0

    def all_gather(
        self,
        name: str,
        data: Buffer,
        select: Selector = select_all,
        into: Sequence[memoryview] = (),
    ) -> list[Buffer]:
        """Returns the selected bytes of each rank's `data`. `name` must be equal on all ranks.

        `into` may offer a buffer for each rank's bytes, which must not overlap another rank's data.
        The result then has those of them that were used.
        """
        call = _Call(name, CallSite(), needs_all_ranks=name != "barrier")
        may_estimate = self._agent.nnodes > 1 and not self._agent.plan.is_exact
        # TRL gathers metrics in each step, only to log them. trl_logs.py combines the machines.
        if may_estimate and known_callers.feeds_training_log(call.site):
            call = call._replace(is_metric=True)
        predicted, self._predicted = self._predicted, {}
        is_predictable = _PREDICTED_CALLER in call.site.functions
        # The prediction holds only if no other collective came in between, and if this rank now has
        # the data that it predicted.
        if is_predictable and (key := (self._agent.collective_count, bytes(data))) in predicted:
            return predicted[key]
        # The predicted data travels in front of this call's, and is split off again below.
        next_data = self.predict_next_gather(call.site)
        has_same_places = not (next_data or self._stays_local(call))
        buffers = dict(zip(self._ranks, into)) if has_same_places else {}
        with self._exchange(call, next_data + data if next_data else data) as exchange:
            values = exchange.select(select, buffers)
        if call.needs_all_ranks:
            self._report_absence(call, list(values))
        whole = self._with_stand_ins(call, values)
        if not next_data:
            return whole
        next_result = [each[: len(next_data)] for each in whole]
        self._predicted[self._agent.collective_count, next_data] = next_result
        return [each[len(next_data) :] for each in whole]

    def reduce(
        self,
        name: str,
        data: Buffer,
        reduction: Reduction,
        part: slice,
        members: Sequence[int] = (),
    ) -> Buffer:
        """Returns that part of the reduction of the present ranks' `data`, which has one size.

        If the ranks name their `members`, each such group has a reduction of its own.
        """
        call = _Call(name, CallSite())
        with self._exchange(call, data) as exchange:
            result = exchange.reduce(reduction, part, members or range(self._agent.world_size))
        self._report_absence(call, exchange.present)
        return result

    def broadcast(
        self, name: str, read: Callable[[], Buffer], source: int, select: Selector = select_all
    ) -> Buffer:
        """Returns the selected bytes of what read() returns on the rank `source`."""
        agent, call = self._agent, _Call(f"{name} from rank {source}", CallSite())
        if self.is_narrowed and 0 <= source < len(self.members):
            source = self.members[source]
        if not 0 <= source < agent.world_size:
            raise ValueError(f"{call.description}: the world has {agent.world_size} ranks")
        # Lightning's own broadcasts and accelerate's sync of random generators work with any rank's
        # value, so they need not fail when rank 0 is absent.
        has_any_source = source == 0 and known_callers.any_rank_can_be_source(call.site)
        if call.is_machine_local or has_any_source:
            # This machine's local rank 0 supplies the data in place of the source.
            call = call._replace(needs_all_ranks=False)
            values = self._assemble(call, b"" if agent.local_rank else read(), select)
            return values[min(values)]
        data = read() if agent.rank == source else b""
        values = self._assemble(call._replace(source=source, needs_all_ranks=False), data, select)
        if source not in values:
            self._check_members(list(values))
            self.fail_without_source(call.description)
        return values[source]

    def fail_without_source(self, description: str) -> NoReturn:
        """Saves the model and raises, because the source of a broadcast is absent."""
        self.fail(
            f"{description} at {CallSite()} cannot be estimated, and that rank is absent. "
            "Start all machines again, with the script's own option to resume"
        )

    def gather_present(self, name: str, data: Buffer) -> dict[int, Buffer]:
        """For this package's own data. Returns that of the present ranks, without stand-ins."""
        with self._meet(_Call(name, CallSite()), data) as exchange:
            return exchange.select(select_all, {})

    def gather_from_nodes(self, name: str, value: T) -> dict[int, T]:
        """Returns the `value` of each present machine's first rank, by node rank, through JSON."""
        values = self.gather_present(name, json.dumps(value).encode())
        layout = self._agent.layout
        firsts = (k for k in values if k == layout.first_rank_beside(k))
        return {layout.node_of(k): json.loads(bytes(values[k])) for k in firsts}

    def _assemble(self, call: _Call, data: Buffer, select: Selector) -> dict[int, Buffer]:
        """Runs a whole collective of the script, and returns the selected bytes by rank."""
        with self._exchange(call, data) as exchange:
            return exchange.select(select, {})

    @contextlib.contextmanager
    def _exchange(self, call: _Call, data: Buffer) -> Iterator[Exchange]:
        """As `_meet`, but it records or replays the collectives before the training."""
        call_hash = zlib.crc32(" ".join([call.description, *call.site.functions]).encode())
        if not self._stays_local(call):
            self.before_script_call(call.place, call.needs_all_ranks and not self.is_narrowed)
        if self._agent.is_joining and not self.is_narrowed and self.recording.get(call_hash):
            # The call still keeps the local ranks together.
            self._agent.request(Op.LOCAL_BARRIER)
            values = self.recording[call_hash].pop(0)
            exchange = Exchange(self._route, call.place, data, call.source, is_local=True)
            exchange.meet(values, {rank: len(each) for rank, each in values.items()})
            yield exchange
            return
        with self._meet(call, data) as exchange:
            yield exchange
        if not (self._stays_local(call) or self.is_narrowed):
            is_recorded = exchange.is_small and self._record(call, call_hash, exchange.heads)
            self.has_recorded_all &= is_recorded

    def _record(self, call: _Call, call_hash: int, values: Mapping[int, bytes]) -> bool:
        """Keeps a result with any data for late machines. Returns False if there is no room."""
        kept = [(rank, value) for rank, value in values.items() if value]
        if call.description.startswith("broadcast"):  # one value is enough
            kept = kept[:1]
        size = sum(len(value) + _RECORDED_OVERHEAD_BYTES for _, value in kept)
        if size > self._recording_room:
            return False
        if size:
            self._recording_room -= size
            self.recording.setdefault(call_hash, []).append(dict(kept))
        return True

    def _stays_local(self, call: _Call) -> bool:
        """Whether the call involves no other machine.

        That includes all of a late machine's setup, because the others are training already.
        """
        return self._agent.is_joining or call.is_machine_local

    @contextlib.contextmanager
    def _meet(self, call: _Call, data: Buffer) -> Iterator[Exchange]:
        """Checks that all ranks make this call. The block then moves the data."""
        agent, began, is_local = self._agent, time.monotonic(), self._stays_local(call)
        exchange = Exchange(self._route, call.place, data, call.source, is_local)
        own = self._header(call, len(data))
        first = own.encode() + exchange.head
        received = exchange.gather(first) or {agent.rank: first}
        if not is_local:
            agent.collective_count += 1
        headers, heads = self._match(own, received)
        exchange.meet(heads, {rank: each.size for rank, each in headers.items()})
        yield exchange
        if is_local:
            return
        steps = {each.step for each in headers.values()}
        # Under PyTorch's Join, different step counts are expected.
        if len(steps) > 1 and not own.may_be_uneven:
            self._reports.on_uneven_steps(call.place, min(steps), max(steps))
        # All ranks continue with the highest count, so that their steps match again.
        agent.passes.on_collective(max(steps))
        # Report slow calls to the user. The wait for a rank that has died is not the call's fault.
        if len(exchange.present) == agent.world_size:
            cost = min(each.waited_seconds for each in headers.values())
            self._reports.on_wait(call.place, time.monotonic() - began, cost)

    def _header(self, call: _Call, size: int) -> Header:
        """Describes this rank's call, so that all ranks can check whether their calls match."""
        passes = self._agent.passes
        return Header(
            call.description,
            call.site.with_callers(),
            size,
            passes.step,
            call.site.id,
            self._reports.waited[call.place],
            is_common_site=call.site.id in self._common_sites,
            has_updated=not passes.awaits_update,
            may_be_uneven=passes.may_be_uneven,
            is_late=self._agent.is_late,
            previous_step=passes.collective_step,
        )

    def _match(
        self, own: Header, received: Mapping[int, bytes]
    ) -> tuple[dict[int, Header], dict[int, bytes]]:
        """Returns the headers and the heads of the data, or raises if the ranks have diverged."""
        headers, values = {}, {}
        for rank, value in received.items():
            headers[rank], values[rank] = Header.decode(value)
        # The calls must be of the same kind, at matching steps and lines of the script.
        if error := matching.find_mismatch({**headers, self._agent.rank: own}):
            headers = self._without_late_mismatches(headers, error)
        # Remember a line that all ranks have used together. If they later call from two such lines,
        # they are making two different collectives.
        if [each.site for each in headers.values()] == [own.site] * self._agent.world_size:
            self._common_sites.add(own.site)
        return headers, {rank: values[rank] for rank in headers}

    def _without_late_mismatches(self, headers: dict[int, Header], error: str) -> dict[int, Header]:
        """Handles calls that do not match. Returns the headers of the ranks that may go on.

        A late machine must not end the job. So if the ranks that have been there from the start
        agree, only the others raise `error`. Otherwise all ranks save the model and raise it.
        """
        if self._agent.rank not in headers:
            raise RuntimeError(error)  # the others have gone on, and keep the model
        original = {rank: each for rank, each in headers.items() if not each.is_late}
        if not original or matching.find_mismatch(original):
            self._agent.passes.on_collective(max(each.step for each in headers.values()))
            self.fail(error)
        first = original[min(original)]
        agreeing = {k: x for k, x in headers.items() if matching.belong_together(x, first)}
        if self._agent.rank not in agreeing:
            raise RuntimeError(error)
        return agreeing

    def _with_stand_ins(self, call: _Call, values: Mapping[int, Buffer]) -> list[Buffer]:
        """Returns one value for each rank of the job, with copies in place of the missing ones.

        A copy, unlike a zero, keeps a mean at the right scale.
        """
        ranks = self._ranks
        if call.is_machine_local:
            # This machine's values stand in for those of every machine.
            return list(itertools.islice(itertools.cycle(values.values()), len(ranks)))
        stand_in = values[min(values)]
        return [values.get(rank, stand_in) for rank in ranks]

    def _check_members(self, present: Sequence[int]) -> None:
        if self.is_narrowed and sorted(present) != self.members:
            self.members = sorted(present)
            raise MembersChanged

    def _report_absence(self, call: _Call, present: Sequence[int]) -> None:
        """Fails if a result lacks a rank. With --keep-going it only tells the user."""
        agent = self._agent
        if call.is_machine_local:
            return
        self._check_members(present)
        if self.is_narrowed or len(present) == agent.world_size:
            return
        absent = [rank for rank in range(agent.world_size) if rank not in present]
        if agent.may_lack_ranks and not (agent.run_count or agent.is_late):
            agent.restart_before_training(deals=False)
        if agent.may_lack_ranks:
            self.fail(
                f"{call.place} needs {name_ranks(absent)}, and no other machine can stand in for "
                "that. Start the job again with all its machines, to resume from its checkpoint"
            )
        if not self._agent.plan.keeps_going:  # the daemon has found no machine to be lost
            self.fail(
                f"{call.place} lacks {name_ranks(absent)}, whose script has already ended. All "
                "ranks must make the same calls, as under torchrun"
            )
        if self._agent.plan.is_exact:
            self.fail(
                f"{call.place} lacks {name_ranks(absent)}. Start all machines again, or omit "
                "--exact-collectives to go on with an estimate"
            )
        self._reports.on_estimate(call.place, absent)

    def fail(self, message: str) -> NoReturn:
        """All ranks call it. It saves the model, and raises."""
        self._save_model()
        raise RuntimeError(message)
