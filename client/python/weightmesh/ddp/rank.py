"""Rank: what one process of the script does at each hook."""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import sys
import threading
import time
from typing import Any, Iterator, NamedTuple

import torch

from ..launcher.messages import JOB_IS_OVER, say
from . import start, welcome
from .account import CONSENSUS, Account
from .collectives import Collectives
from .guards import Guards
from .habits import Habits
from .link import Link
from .loops import Loop, find_loop
from .models import Models
from .passes import Passes
from .replica import Replica, Terms
from .rescue import Rescue
from .seat import MEETING, Ask, Key
from .words import Refusal, Site, refuse, tell

_FOUNDING_PATIENCE_MS = 60_000


class _Vote(NamedTuple):
    """A rank's value in a meeting."""

    step: int
    run_step: int  # of its Mesh
    has_replaced_weights: bool
    is_asked_to_save: bool  # by an operator
    is_asked_to_stop: bool


class Rank:
    """`link` exists from the first init_process_group on, and `_replica` while models train."""

    link: Link
    machine: Any  # the process group of this machine's ranks, with the script's backend

    def __init__(self) -> None:
        self.models, self.passes = Models(), Passes()
        self.guards = Guards(self.models, self.passes)
        self._habits, self._account, self._rescue = Habits(), Account(), Rescue()
        self._loop = Loop()
        self._replica: Replica | None = None
        self._last_model: tuple[torch.nn.Module, int] | None = None  # with its step
        self._thread = 0, 0
        self._depth = 0  # of `_inside`
        self._met_at = 0  # the step of the last meeting that has made the weights common
        self._tried = Key()  # the last meeting, also if it has not
        self._saves_at: int | None = None  # for an operator
        self._stops = False

    def connect(self) -> None:
        if not hasattr(self, "link"):
            self.link = Link(self.passes, self._attend, self._serve)
            self._collectives = Collectives(self.link, self._account, self._before_failure)
            if self.link.is_away:
                self._collectives.replayed = welcome.read_memo(self.link.memo)[1]
        self._thread = os.getpid(), threading.get_ident()

    def _serve(self) -> None:
        if self._replica is not None:
            with self._inside():
                self._replica.serve()

    def _is_own_thread(self) -> bool:
        return self._thread == (os.getpid(), threading.get_ident())

    @contextlib.contextmanager
    def _inside(self) -> Iterator[None]:
        """No hook acts meanwhile, and the time is not the script's."""
        began = time.monotonic()
        self._depth += 1
        try:
            with torch.inference_mode(False), torch.no_grad():
                yield
        finally:
            self._depth -= 1
            if not self._depth:
                self.passes.waited_seconds += time.monotonic() - began

    # --- collectives ---

    @contextlib.contextmanager
    def collective(self, size: int) -> Iterator[Collectives]:
        """Of a group with so many ranks."""
        if size != self.link.size:
            refuse(
                "it uses a process group of some ranks on several machines",
                "Use the whole world, or a group within one machine",
            )
        if self.passes.is_in_backward:
            refuse(
                "it sends gradients across machines within the backward pass",
                "Leave gradients to DistributedDataParallel, and give a hook its process_group",
            )
        if not self._is_own_thread():
            refuse(
                "it calls a collective on another thread, so the ranks may differ in their order",
                "Call it on the thread of init_process_group",
            )
        if self._is_at_last_step():  # the script may change the model next, as to merge adapters
            self.look()
        with self._inside():
            yield self._collectives

    def await_machine(self) -> None:
        """The script is about to wait for the other ranks of its machine."""
        if self.link.ranks > 1 and not self._depth and self._is_own_thread():
            self.link.ask(Ask.SYNC)

    # --- models and steps ---

    def copy_weights(self, module: torch.nn.Module) -> None:
        self._meet()
        if not self.link.is_away:
            with self._inside():
                start.copy_weights(module, self.link, self._collectives)

    def adopt(self, wrapper: Any) -> None:
        """The next step begins a new run, with all models that are left by then."""
        self.leave()
        self._last_model = None
        self.models.add(wrapper)
        self.passes.note_new_model()
        self._loop = find_loop()
        self._collectives.foresee = self._loop.foresee
        if self.link.is_away and self._loop.is_movable:
            self._loop.move_later(self._join)

    def before_forward(self, wrapper: Any) -> None:
        if not torch.is_grad_enabled():
            return self.look()
        if self._depth or self.passes.is_in_backward or not torch.distributed.is_initialized():
            return
        if self.passes.begins_step(id(wrapper)):
            with self._inside():
                has_passed = self._pass_gate(self._replica or self._found())
            if has_passed:
                self.passes.note_gate()
        self.passes.open[id(wrapper)] = wrapper.require_backward_grad_sync

    def after_update(self, optimizer: Any) -> None:
        self.guards.check_update(optimizer)
        self._habits.note_update(optimizer)
        if self._met_at == self.passes.step and self.models.is_trained_by(optimizer):
            self._met_at = -1  # that was between the backward pass and this update

    def _pass_gate(self, replica: Replica) -> bool:
        """False if this rank alone calls the model."""
        step, self.link.is_away = self.passes.step, False
        self._habits.note_gate()
        if self._saves_at is not None and step >= self._saves_at:
            self._save_for_operator(replica)
        elif self._saves_at is None and any(replica.poll_request()):
            self._meet()
        elif self._stands_in() and self._rescue.is_due():
            self._meet()
            self._keep_model()
        if not self.link.ask(Ask.GATE).present:
            return False
        self._account.note_absent(self.link.absent_ranks())
        replica.tell_wait(self.link.waited_seconds)
        self.link.waited_seconds = 0
        replica.reach(step)
        return True

    def _is_at_last_step(self) -> bool:
        if self._replica is None or not self._habits.has_updated:
            return False
        return self._replica.terms.offset + self.passes.step == self._replica.terms.length

    # --- entering and leaving a run ---

    def _enter(self, terms: Terms, **options: Any) -> Replica:
        link = self.link
        group = self.machine if link.ranks > 1 else None
        return Replica(
            self.models, terms, lambda: link.ask_once(Ask.PEEK).is_summons, group=group, **options
        )

    def _found(self) -> Replica:
        link, loop = self.link, self._loop
        if link.is_away:
            refuse("it trains in another loop than the other machines", "Give all the same script")
        first, length = loop.start(), link.plan.steps or loop.length()
        is_movable = loop.is_movable and not link.runs

        def make(run_id: str, machines: int) -> Replica:
            terms = Terms(run_id, machines, first - self.passes.step, length, is_movable)
            return self._enter(terms, start_step=first, start_patience_ms=_FOUNDING_PATIENCE_MS)

        has_state = not link.runs and any(each.state for each in self.models.optimizers())
        self._replica = start.found_run(link, self._collectives, [first, has_state], make)
        memo = welcome.write_memo(self._replica.terms, self._collectives.replayed)
        self._begin(memo if is_movable else b"")
        return self._replica

    def _join(self) -> Any:
        """Returns the others' position."""
        link = self.link
        with self._inside():
            self._replica = self._enter(welcome.read_memo(link.memo)[0], start_step=0)
            answer = link.ask(Ask.JOIN)
            data = next(filter(None, link.by_rank(answer).values()))
            position = welcome.read_position(data, link, self._loop)
            self.passes.step = answer.key.step
            self._begin(link.memo)
        tell(f"this machine trains as node rank {link.seat}, from step {self._run_step()} on")
        return position

    def _begin(self, memo: bytes) -> None:
        if self.link.local_rank == 0:
            self.link.ask_once(Ask.BEGIN, value=memo)
        self._collectives.replay_room = 0
        self._met_at = self.passes.step
        self._habits.watch(self.models.trained())
        self._account.begin()
        atexit.unregister(self._at_exit)
        atexit.register(self._at_exit)  # before the handlers of the Mesh and of the frameworks

    def _run_step(self) -> int:
        return self.passes.step + (self._replica.terms.offset if self._replica else 0)

    def _has_failed(self) -> bool:
        error = sys.exc_info()[1] or getattr(sys, "last_value", None)
        is_error = bool(error.code) if isinstance(error, SystemExit) else error is not None
        return is_error or Refusal.has_happened or self.link.is_waiting

    def leave(self) -> None:
        """The training has ended, and all keep the common model."""
        if self._replica is None or not self._is_own_thread():
            return
        if not self._has_failed():
            self._meet()
            self._replica.judge_length()
        self._keep_model()
        self._last_model = self._replica.model, self._run_step()
        self._replica.leave()
        self._replica = None
        self._habits.watch(())

    def _at_exit(self) -> None:
        """Rank 0 may yet die before it has saved, so the others hold the model until it ends."""
        if self._thread[0] != os.getpid():
            return
        self.connect()
        with contextlib.suppress(SystemExit):
            self.leave()
            self._account.conclude()
            if self.link.seat and not (self.link.local_rank or self._stops or self._has_failed()):
                self.link.ask_once(Ask.FINISH)
                self._keep_model()

    # --- the common model ---

    def look(self) -> None:
        """The script may be about to evaluate or to save."""
        if self._replica is None or self._depth or self.passes.is_in_backward:
            return
        if not self._is_own_thread():
            return
        if self._habits.recurs(Site().calls, self.passes.step) and not self._is_at_last_step():
            return
        if self._met_at != self.passes.step and not self._habits.has_replaced_weights():
            self._meet()

    def _meet(self) -> None:
        link = self.link
        key = Key(link.collectives, MEETING, self.passes.step)
        if not self._replica or self._met_at == key.step or self._tried == key or link.is_waiting:
            return
        with self._inside():
            answer = link.ask_once(Ask.LOOK)
            if answer.is_summons:
                self._attend(answer.key, f"{CONSENSUS} at {Site()}")
        self._tried = key

    def _attend(self, key: Key, place: str = "") -> None:
        with self._inside():
            if key.purpose == MEETING:
                self._average(key, place)
            else:
                self.link.ask(Ask.GATHER, key, self._position() if self.link.is_lowest else b"")

    def _position(self) -> bytes:
        if self._replica is None or not self._replica.terms.is_movable:
            return b""
        return welcome.write_position(self.link, self._loop, self._collectives.bytes_max)

    def _average(self, key: Key, place: str) -> None:
        link, replica, step = self.link, self._replica, self.passes.step
        ticket, stops = replica.poll_request() if replica else (0, False)
        run_step = replica.steps if replica else 0
        own = _Vote(step, run_step, self._habits.has_replaced_weights(), bool(ticket), stops)
        values = link.by_rank(link.ask(Ask.GATHER, key, json.dumps(own).encode()))
        self._tried = key
        if replica is None or link.rank not in values:
            return
        votes = [_Vote(*json.loads(each)) for each in values.values()]
        self._stops |= any(each.is_asked_to_stop for each in votes)
        if self._saves_at is None and (self._stops or any(x.is_asked_to_save for x in votes)):
            self._saves_at = max(each.step for each in votes) + 1
        if any(each.has_replaced_weights for each in votes):
            return
        began = time.monotonic()
        # A machine that is ahead would wait for the others' next round.
        if len({(each.step, each.run_step) for each in votes}) == 1:
            replica.reach(step)
        if key.step == step:
            self._met_at = step
        replica.agree()
        self._habits.note_consensus()
        if place:
            self._account.note_wait(place, time.monotonic() - began, self._account.waited[place])
        if self._rescue.is_cheap() or self._is_at_last_step():
            self._keep_model()

    def _stands_in(self) -> bool:
        return self.link.rank != 0 and self.link.is_lowest and not self.link.is_away

    def _keep_model(self) -> None:
        kept = (self._replica.model, self._run_step()) if self._replica else self._last_model
        if kept is not None and self._stands_in():
            with self._inside():
                self._rescue.stand_in(*kept)

    def _before_failure(self) -> None:
        self._meet()
        self._keep_model()
        self.link.ask(Ask.SYNC)  # the first rank that fails ends the others

    def _save_for_operator(self, replica: Replica) -> None:
        self._meet()
        path = error = ""
        if self.link.present[0] == 0:
            path = self._loop.save()
        is_checkpoint = bool(path)
        if not path and self.link.is_lowest:
            path = str(self._rescue.path)
            error = self._rescue.write(replica.model, self._run_step())
        path = path if "://" in path else os.path.abspath(path)
        results = self._collectives.compare("an operator's checkpoint", [path, error])
        path, error = results[min(results)]
        replica.report_checkpoint(self.passes.step, path, error or None)
        self._saves_at, self._stops = None, self._stops and not error
        if error:
            tell(error)
        if not self._stops:
            return
        if self.link.is_lowest:
            rest = "" if is_checkpoint else ". It has only the weights, as a state_dict"
            say(f"the job stops after step {self._run_step()}: see {path}{rest}")
        self.leave()
        raise SystemExit(JOB_IS_OVER)
