"""The demo's option --chaos: injects faults into the running daemons and trainers.

A *node* is one daemon with its trainer. About once a second there is a *strike*, which a
ChaosPlan chooses: a process is killed, paused with SIGSTOP, or *drained* (asked to leave the run
and end), or a node that is away is started again. This module carries the strikes out, and follows
each node's Presence:

    HERE -> AWAY               its trainer or its daemon is killed
    HERE -> LEAVING -> AWAY    it drains
    AWAY -> COMING -> HERE     it is started again, and trains once it has joined

In the last rounds there are no strikes, and all nodes are brought back.

The demo calls `update` after each poll of the daemons, and reads `presence`, `paused` and `counts`.
A node's `k` is its number. `mesh` has the polled figures: `round` is the run's progress, and
`newest_round` the highest round of any replica. A replica's `mark` replaces its state in the table
on the screen, and `is_active` says that its daemon has reported since then that it trains.
"""

from __future__ import annotations

import signal
from typing import Any
from collections.abc import Mapping

from . import watch
from .chaos_plan import Fault, ChaosPlan, Presence
from .child import Child
from .cluster import Cluster, Node
from .options import Options
from .screen import Screen
from .track import MeshTrack

_ROUNDS_BEFORE = 5  # the run trains undisturbed until this round
_STRIKE_SECONDS = 1
_TIMEOUT_SECONDS = 90  # a replica that needs longer to leave or to come back hangs


class Chaos:
    """`counts` has the number of each kind of event so far, for the report."""

    def __init__(self, options: Options, cluster: Cluster, mesh: MeshTrack, screen: Screen) -> None:
        assert options.chaos is not None
        names = *(fault.value for fault in Fault), "daemons_aborted", "joins", "rejoins"
        self.counts = dict.fromkeys(names, 0)
        self.presence = [Presence.HERE] * options.nodes
        self.paused: dict[int, tuple[Child, float]] = {}  # by node: who is stopped, and until when
        self._cluster = cluster
        self._mesh = mesh
        self._screen = screen
        self._plan = ChaosPlan(options.chaos, options.nodes)
        self._quiet_from = options.rounds - options.quiet_rounds()
        # The next two are by node.
        self._since = [0.0] * options.nodes  # when its presence last changed
        self._has_new_trainer = [False] * options.nodes  # otherwise the old one rejoins by itself
        self._numbers: dict[str, int] = {}  # the daemons' numbers, by their node_id
        self._has_begun = False
        self._now = self._begun_at = self._strike_due = 0.0

    def update(self, now: float, answers: Mapping[int, Any]) -> None:
        """Follows the faults under way, and strikes when that is due. Call it after each poll.

        `answers` has the statistics of each daemon that has answered, by its number.
        """
        self._now = now
        self._show_events(answers)
        nodes = self._cluster.nodes
        for node in nodes:
            self._advance(node)
        if not self._has_begun:
            self._has_begun = self._mesh.round >= _ROUNDS_BEFORE
            self._begun_at = self._strike_due = now
        elif self._mesh.newest_round >= self._quiet_from:  # the last rounds
            for node in nodes:
                # A trainer that has finished, or has found the run over, is not brought back.
                is_over = node.has_finished() or self._cluster.came_too_late(node)
                if self.presence[node.k] is Presence.AWAY and not is_over:
                    self._bring_back(node)
        elif now >= self._strike_due:
            self._strike_due = max(self._strike_due + _STRIKE_SECONDS, now)
            # None if all nodes are spared just now. A strike without a fault brings its node back.
            strike = self._plan.next(self.presence, self.paused)
            if strike and strike.fault:
                self._strike(nodes[strike.node], strike.fault, strike.pause_seconds)
            elif strike:
                self._bring_back(nodes[strike.node])

    def _show_events(self, answers: Mapping[int, Any]) -> None:
        """Prints what daemon 0 has noticed, such as the death of another one."""
        self._numbers.update({answer["node_id"]: k for k, answer in answers.items()})
        if 0 not in answers:
            return
        for text in watch.new_events(self._cluster.nodes[0]):
            if self._has_begun:
                self._screen.say(f"          daemon 0: {watch.name_nodes(text, self._numbers)}")

    def _strike(self, node: Node, fault: Fault, pause_seconds: float) -> None:
        k = node.k
        self.counts[fault.value] += 1
        if fault is Fault.KILL_TRAINER:
            node.trainer.kill()
            self._set_presence(k, Presence.AWAY, "trainer killed", f"trainer {k} killed")
        elif fault is Fault.KILL_DAEMON:
            node.daemon.kill()
            text = f"daemon {k} killed; its trainer trains on alone"
            self._set_presence(k, Presence.AWAY, "daemon killed", text)
        elif fault is Fault.DRAIN:
            node.drain()
            self._set_presence(k, Presence.LEAVING, "draining", f"daemon {k} drains")
        else:  # one of the two pauses
            child = node.daemon if fault is Fault.PAUSE_DAEMON else node.trainer
            child.send(signal.SIGSTOP)
            self.paused[k] = child, self._now + pause_seconds
            self._log(f"{child.name} stopped for {pause_seconds:.1f} s")
            if self.presence[k] is Presence.HERE:
                self._mesh.replicas[k].mark(f"{child.name.split()[0]} stopped")

    def _bring_back(self, node: Node) -> None:
        """Starts whichever of the node's two processes has ended."""
        needs_daemon = not node.daemon.is_running
        needs_trainer = not node.trainer.is_running
        self._has_new_trainer[node.k] = needs_trainer
        who = node.daemon.name if needs_daemon else node.trainer.name
        who += " and its trainer" if needs_daemon and needs_trainer else ""
        self._set_presence(node.k, Presence.COMING, "joining", f"{who} started again")
        if needs_daemon:
            self._cluster.start_daemon(node)
        if needs_trainer:
            node.start_trainer(joins=True)

    def _advance(self, node: Node) -> None:
        """Ends the node's pause when it is over, and notices when it has left or returned."""
        k, presence = node.k, self.presence[node.k]
        if presence is not Presence.AWAY and node.is_aborted_by_ucx() and not node.has_finished():
            self._lose_daemon(node)
        elif k in self.paused:
            child, resume_at = self.paused[k]
            if self._now >= resume_at:
                del self.paused[k]
                child.send(signal.SIGCONT)
                if presence is Presence.HERE:
                    self._mesh.replicas[k].mark("")
        elif presence is Presence.LEAVING:
            if node.daemon.is_running or node.trainer.is_running:
                self._check_timeout(node, "did not leave")
            else:
                text = f"daemon {k} has drained, and its trainer has left"
                self._set_presence(k, Presence.AWAY, "drained", text)
        elif presence is Presence.COMING:
            self._check_return(node)

    def _lose_daemon(self, node: Node) -> None:
        """A bug of older UCX releases has aborted the daemon. That counts as one more fault."""
        self.counts["daemons_aborted"] += 1
        if self.paused.pop(node.k, None):
            node.trainer.send(signal.SIGCONT)
        if self.presence[node.k] is Presence.COMING and self._has_new_trainer[node.k]:
            node.trainer.kill()  # it may have given up looking for a daemon
        text = f"daemon {node.k} was aborted by UCX (openucx/ucx#8175)"
        self._set_presence(node.k, Presence.AWAY, "daemon aborted", text)

    def _check_return(self, node: Node) -> None:
        """Decides whether a node that was started again trains, has come too late, or hangs."""
        k = node.k
        is_active = self._mesh.replicas[k].is_active
        is_new = self._has_new_trainer[k]
        is_old_and_alone = not is_new and not is_active
        if not is_active and node.trainer.is_running:
            self._check_timeout(node, "was started again, and did not train")
        elif self._cluster.came_too_late(node) or is_old_and_alone:
            # The second case is an old trainer that has finished alone, before it could rejoin.
            self._set_presence(
                k, Presence.AWAY, "too late", f"replica {k} came too late: the run is over"
            )
        else:  # it trains, or its new trainer has already trained to the end
            self.counts["joins" if is_new else "rejoins"] += 1
            text = f"replica {k} takes part again, after {self._now - self._since[k]:.1f} s"
            self._set_presence(k, Presence.HERE, "", text)

    def _check_timeout(self, node: Node, complaint: str) -> None:
        """Raises Failure if the node has been in its present state for too long."""
        if self._now >= self._since[node.k] + _TIMEOUT_SECONDS:
            raise node.failure(f"{complaint} within {_TIMEOUT_SECONDS} s")

    def _set_presence(self, k: int, presence: Presence, mark: str, text: str) -> None:
        """Changes a node's presence, shows `mark` as its state in the table, and prints `text`."""
        self.presence[k] = presence
        self._since[k] = self._now
        self._mesh.replicas[k].mark(mark)
        self._log(text)

    def _log(self, what: str) -> None:
        seconds = self._now - self._begun_at
        self._screen.say(f"{seconds:6.1f} s, round {self._mesh.newest_round}: {what}")
