"""Demo: the steps of the demo in their order.

It starts several *nodes* on this machine, each a daemon with a trainer. While they train by gossip,
it polls the daemons' statistics, shows them, and injects the faults that the options ask for. It
then prints a report on the accuracy and the traffic, and ends all processes.

`_cluster` starts and checks the processes, and `_mesh` keeps the figures from the statistics. There
a replica's `steps` counts its rounds, and `total` sums its daemon's counters over all restarts.
`_chaos` injects the random faults (*strikes*) of --chaos, and knows which nodes are HERE, that is,
taking part. The *survivors* are the replicas that have neither lost their daemon to --kill, nor are
away at the end. A *pull* fetches one segment (slice) of the model from another replica.
"""

from __future__ import annotations

import contextlib
import json
import time
from pathlib import Path
from typing import BinaryIO

from . import watch
from .chaos import Chaos
from .chaos_plan import Presence
from .child import Failure, log_ends
from .cluster import Cluster, Node
from .options import Options
from .report import Document, as_text, summarize, survivors
from .scores import score
from .screen import Screen
from .track import MeshTrack

_POLL_SECONDS = 0.2
_STALL_SECONDS_MAX = 60  # without any progress for so long, the demo fails
# What the report takes from a trainer's result file, and from its daemon's counters.
_RESULT_KEYS = "accuracy", "final_loss", "seconds", "first_round", "rejoins", "alone"
_TOTAL_KEYS = "rounds_published", "redirects", "bytes_received"


class Demo:
    """`folder` takes the logs and results, and must exist.

    With --output json, `output` gets only the report, and the progress goes to `errors`.
    """

    def __init__(self, options: Options, folder: Path, output: BinaryIO, errors: BinaryIO) -> None:
        self._options = options
        self._folder = folder
        self._output = Screen(output)
        self._screen = Screen(errors if options.output == "json" else output)
        self._cluster = Cluster(options, folder)
        has_chaos = options.chaos is not None
        self._mesh = MeshTrack([options.rounds_of(k) for k in range(options.nodes)], has_chaos)
        self._chaos = Chaos(options, self._cluster, self._mesh, self._screen) if has_chaos else None
        self._killed: Node | None = None  # by --kill

    def run(self) -> None:
        """Raises Failure or KeyboardInterrupt. In any case no process is left."""
        nodes = self._cluster.nodes
        self._screen.say(self._announcement())
        try:
            for node in nodes:
                self._cluster.start_daemon(node)
            for node in nodes:
                node.start_trainer()
            self._train()
            replicas = [self._describe(node) for node in nodes]
            if self._options.keep_running:
                self._report(replicas)
                self._keep_running()
            else:
                self._cluster.end()
                self._report(replicas)
        finally:
            self._cluster.end()
        # A trainer that loses its daemon trains on alone. Unless that was intended, it is a
        # failure.
        for replica in survivors(replicas):
            if replica["alone"]:
                raise nodes[replica["replica"]].failure("lost its daemon, or never had it")

    def _announcement(self) -> str:
        """The first line of the output, with the settings."""
        options = self._options
        parts = [options.schedule, options.mode, f"wire {options.wire}"]
        parts.append(f"{options.segments} segments")
        if options.peers > 1:
            parts.append(f"{options.peers} peers")
        if options.workers > 1:
            parts.append(f"{options.workers} workers in each trainer")
        if options.pace_ms:
            parts.append(f"at least {options.pace_ms} ms a round")
        if options.slow:
            parts.append(f"of trainer {options.slow.trainer} {options.slow.factor:g} times that")
        if options.chaos is not None:
            parts.append(f"chaos of seed {options.chaos}")
        what = f"daemons and trainers, {options.nodes} each ({', '.join(parts)})"
        return f"Starting {what}; logs in {self._folder}"

    def _train(self) -> None:
        """Polls and shows the daemons until all trainers have ended."""
        nodes = self._cluster.nodes
        steps_seen, progress_at = 0, time.monotonic()
        is_over = False
        while not is_over:
            time.sleep(_POLL_SECONDS)
            is_over = not any(node.trainer.is_running for node in nodes) and not self._is_pausing()
            self._cluster.check()
            # The last statistics go into the report, so they are worth a long wait.
            seconds = _STALL_SECONDS_MAX if is_over else watch.ANSWER_SECONDS
            answers = watch.statistics(nodes, seconds)
            now = time.monotonic()
            self._mesh.update(now, answers)
            self._kill_when_due()
            if self._chaos:
                self._chaos.update(now, answers)
            is_over = is_over and not self._is_pausing()  # that strike may have paused a daemon
            self._screen.show(self._mesh, now, is_over)
            steps = sum(replica.steps for replica in self._mesh.replicas)
            # A trainer whose daemon was killed may make progress, but no statistics show it.
            if steps != steps_seen or self._killed:
                steps_seen, progress_at = steps, now
            elif now - progress_at >= _STALL_SECONDS_MAX:
                logs = log_ends([each for node in nodes for each in (node.trainer, node.daemon)], 3)
                stall = f"no replica made progress for {_STALL_SECONDS_MAX} s"
                raise Failure(f"{stall}; the ends of the logs:\n{logs}")

    def _is_pausing(self) -> bool:
        """Whether --chaos has paused a process, which must be resumed before the end."""
        return bool(self._chaos and self._chaos.paused)

    def _kill_when_due(self) -> None:
        """Carries out --kill."""
        kill = self._options.kill
        if kill is None or self._killed:
            return
        replica = self._mesh.replicas[kill.node]
        if replica.round >= kill.round:
            self._killed = self._cluster.nodes[kill.node]
            self._killed.daemon.kill()
            replica.mark("daemon killed")  # shown in place of its state
            self._screen.say(
                f"Killed daemon {kill.node} at round {replica.round}: its trainer trains on alone, "
                "the others pull from each other."
            )

    def _describe(self, node: Node) -> Document:
        """The node's part of the report.

        A replica that --chaos has left away at the end may have no result, or an older one.
        """
        # The trainer's result file is required, unless the node is away.
        is_away = self._chaos is not None and self._chaos.presence[node.k] is not Presence.HERE
        result = {"alone": False}
        with contextlib.suppress(Failure) if is_away else contextlib.nullcontext():
            result = node.trainer.read(*_RESULT_KEYS)
        track = self._mesh.replicas[node.k]
        return {
            "replica": node.k,
            **result,
            "daemon_killed": node is self._killed,
            "away": is_away,
            **{key: track.total[key] for key in _TOTAL_KEYS},
            "daemon_address": node.address,
            "pulls": track.pulls,
            # How many segments it has got from each replica.
            "arrived_from": [track.total[f"replica-{k}"] for k in range(self._options.nodes)],
        }

    def _report(self, replicas: list[Document]) -> None:
        """Scores the final models, trains the baselines, and prints the report."""
        options = self._options
        if options.baselines:
            self._screen.say(
                "Training the same model with exact averaging, and without communication ..."
            )
        counted = survivors(replicas) or replicas  # all, if none has survived
        weights = [self._cluster.nodes[each["replica"]].weights for each in counted]
        report = summarize(options, replicas, self._chaos.counts if self._chaos else None)
        report.update(score(options, self._folder, weights), work_dir=str(self._folder))
        is_json = options.output == "json"
        self._output.say(json.dumps(report, indent=1) if is_json else as_text(report, options))

    def _keep_running(self) -> None:
        with contextlib.suppress(KeyboardInterrupt):
            self._screen.say("Ctrl-C ends the daemons.")
            while True:
                time.sleep(_POLL_SECONDS)
                self._cluster.check()
