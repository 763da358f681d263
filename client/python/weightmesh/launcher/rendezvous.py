"""Waits until `weightmesh run --join` has found its training job, and explains why if it cannot.

*Members* are the machines named in --join, and the *token* is the job's shared secret. The local
daemon does the joining, but cannot tell why it gets no answer. So meanwhile this module probes the
members with TLS handshakes (handshakes.py). The wait ends in one of three ways:

- The daemon has met the job, and the job's size is known.
- All members refuse us for good, as with a wrong token. That fails within a few seconds.
- The time limit passes. The error then has the cause that the last probes have shown.

A probe's `problem` is empty if the member has accepted our token. It `is_final` if retrying cannot
help, and `is_closed` if the machine answers but nothing listens on the port. `job` is the channel
to our daemon, whose flag "has_met" says that another daemon of the job has answered.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from .._base.messages import JOB_IS_OVER, Stop, say
from .ended_job import EndMarker
from .host.addresses import Address, address_towards
from .join_files import JoinFiles
from .node.handshakes import HandshakeResult, Handshakes
from .node.job_link import JobLink
from .node.node import Node

_PAUSE_SECONDS = 0.05  # between two polls of our daemon
# Our daemon finds the job by itself, and a probe only explains why it has not. Each costs a process
# here and a handshake there, so the pause between two probes grows by a factor.
_FIRST_PROBE_PAUSE_SECONDS = 3
_PAUSE_GROWTH = 3
_REFUSED_PAUSE_SECONDS_MAX = 9  # if all members refuse at once, so that none is overloaded
# Even if all given members refuse us, wait this long. If this machine has been in the job before,
# its other machines reconnect to it within this time.
_RECONNECT_SECONDS = 5


class Rendezvous:
    """Probes `members` once when it is created. `seconds` is the time limit for joining."""

    def __init__(self, members: Sequence[Address], handshakes: Handshakes, seconds: int) -> None:
        self._members = members
        self._handshakes = handshakes
        self._seconds = seconds
        self._began = time.monotonic()
        self._contacts: dict[Address, HandshakeResult] = {}  # the last probe of each member
        self._logged: set[Address] = set()  # the members whose problem has been printed
        self._try_members()

    @property
    def own_host(self) -> str | None:
        """This machine's address on the way to a member."""
        hosts = [contact.own_host for contact in self._contacts.values()]
        return next(filter(None, hosts), None) or address_towards(self._members)

    @property
    def replicas(self) -> int:
        """The number of model copies with which the job begins; 0 if no member has said it."""
        return max(contact.replicas for contact in self._contacts.values())

    @property
    def start_over(self) -> str:
        """The job's --start-over id; empty if there is none or nobody has answered."""
        return max(contact.start_over for contact in self._contacts.values())

    def await_job(
        self, node: Node, job: JobLink, join_files: JoinFiles | None, end_marker: EndMarker
    ) -> None:
        """Returns once the daemon in `node` has found the job, even one that is over.

        Otherwise raises Stop. Under Slurm, `join_files` shows whether task 0 has given up.
        """
        began = tried_at = time.monotonic()
        pause = float(_FIRST_PROBE_PAUSE_SECONDS)
        awaits_next = False  # the members are still in a job that this machine has finished
        while not (job.flag("has_met") and (job.replicas or self.replicas)):
            time.sleep(_PAUSE_SECONDS)
            # Restarts our daemon if it has died.
            node.watch()
            job.poll()
            now = time.monotonic()
            if job.flag("awaits_next_job") and not awaits_next:
                awaits_next = True
                end_marker.unwatch()  # a marker would be that of the job which we have finished
                say("this machine has finished the job there already; waiting for the next")
            if end_marker.has_appeared:
                raise end_marker.error()
            is_refused = all(
                self._contacts.get(each, HandshakeResult()).is_final for each in self._members
            )
            if is_refused and now > began + min(_RECONNECT_SECONDS, self._seconds):
                raise Stop(self._problems())
            # The daemon gets at least a second, even if its start has used up the time.
            if now > max(self._began + self._seconds, began + 1):
                self._try_members()
                raise end_marker.error() if end_marker.exists() else self._give_up(awaits_next)
            if now > tried_at + pause:
                if join_files:
                    join_files.raise_if_withdrawn()
                self._try_members()
                tried_at, pause = time.monotonic(), self._pause_after(pause)
        if all(contact.problem for contact in self._contacts.values()):
            self._try_members()  # for `start_over`: the member may have come since the last try

    def _pause_after(self, last_pause: float) -> float:
        pause = _PAUSE_GROWTH * last_pause
        refuse_at_once = all(each.is_closed or each.is_final for each in self._contacts.values())
        return min(pause, _REFUSED_PAUSE_SECONDS_MAX) if refuse_at_once else pause

    def _try_members(self) -> None:
        """Probes the members in turn until one accepts us. Prints each one's first problem."""
        for member in self._members:
            contact = self._contacts[member] = self._handshakes.contact(member)
            if not contact.problem:
                return
            if not contact.is_final and member not in self._logged:
                self._logged.add(member)
                say(f"{contact.problem}. Trying for {self._seconds} s")

    def _problems(self) -> str:
        return ". ".join(each.problem for each in self._contacts.values() if each.problem)

    def _give_up(self, awaits_next: bool) -> Stop:
        """The error at the time limit. JOB_IS_OVER tells a supervisor not to restart us."""
        contacts = self._contacts.values()
        if awaits_next:
            return Stop(f"the job has ended, and no other began in {self._seconds} s", JOB_IS_OVER)
        if all(contact.is_closed for contact in contacts):
            return Stop(
                f"{self._problems()}. The job has ended, or has not begun within "
                f"{self._seconds} s. If it runs, check the port, or name another of its machines",
                JOB_IS_OVER,
            )
        if all(contact.problem for contact in contacts):
            return Stop(
                f"{self._problems()}. The job may have ended; if not, try another of its machines"
            )
        return Stop(
            f"the token is right, but after {self._seconds} s this machine's daemon has not "
            "reached the job's first machine, even indirectly. Use --log-file to see why"
        )
