"""The private channel between `weightmesh run` and its daemon: JSON messages on a socket pair.

A *launch* is one `weightmesh run`, and a *job* is the launches on all machines. *Trainers* are the
processes that run the user's script, and a *run* is the training of one model. It starts when
enough trainers have connected.

The launcher sends the state of its launch, such as how many trainers are running. The daemons of
all machines merge those, and each sends back the state of the whole job, such as whether it is
over. proto/weightmesh/v1/job.proto defines the two messages, Launch and JobState.
"""

from __future__ import annotations

import contextlib
import json
import socket
from typing import Any

from ..._base.messages import describe_end

_STATE_BYTES_MAX = 256 << 10  # the receive buffer; one packet holds one whole message


class JobLink:
    """The keyword arguments are the first Launch message. The properties read the last JobState."""

    def __init__(self, **launch: object) -> None:
        self._launch = launch
        self._state: dict[str, Any] = {}
        self._socket: socket.socket | None = None

    def open(self) -> socket.socket:
        """Returns the socket to pass as a new daemon's standard input.

        The first message includes the last known record of the job, so a restarted daemon keeps it.
        """
        self.poll()
        self.close()
        self._socket, daemons_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        self._send({**self._launch, "known": self._record})
        return daemons_end

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def update(self, **changes: object) -> None:
        """Changes fields of the Launch message, and sends it if anything has changed."""
        if any(self._launch.get(name) != value for name, value in changes.items()):
            self._launch.update(changes)
            self._send(self._launch)

    def poll(self) -> None:
        """Receives the newest JobState. Does not block."""
        with contextlib.suppress(OSError):
            while self._socket is not None and (packet := self._socket.recv(_STATE_BYTES_MAX)):
                self._state = json.loads(packet)

    def flag(self, flag: str) -> bool:
        """A boolean field of JobState, such as "is_over"."""
        return bool(self._state.get(flag))

    @property
    def _record(self) -> dict[str, Any]:
        """JobState.record: what our daemon tells the others about this launch and the job."""
        return dict(self._state.get("record", {}))

    @property
    def has_begun(self) -> bool:
        """Whether a run of the job has started."""
        return bool(self._record.get("runs"))

    @property
    def has_trained(self) -> bool:
        """Whether a trainer of this machine has been in a run that had started."""
        return bool(self._record.get("has_trained"))

    @property
    def is_ending(self) -> bool:
        """Whether a trainer on any machine has finished, so that the job is coming to its end."""
        return int(self._record.get("ends_at", 0)) > 0

    @property
    def replicas(self) -> int:
        """The number of model copies with which the job begins. 0: not known."""
        return int(self._record.get("replicas", 0))

    @property
    def start_error(self) -> str:
        """Why the run can never start. Empty: it still can."""
        return str(self._state.get("hopeless", ""))

    @property
    def awaited_failure(self) -> str:
        """Describes another machine's failure before the start, if it may still return."""
        is_own = self._record.get("failed_machine") == self._record.get("machine")
        is_irreplaceable = self._launch.get("is_fixed")  # as under Slurm, no machine comes back
        if is_own or self.has_begun or is_irreplaceable:
            return ""
        return str(self._record.get("failure", ""))

    @property
    def has_lost_trainer(self) -> bool:
        """Whether a trainer has failed for good in training, and no machine can replace it."""
        return bool(self.has_begun and self._launch.get("is_fixed") and self._record.get("failure"))

    @property
    def final_failure(self) -> str:
        """Describes a trainer's failure before the start, if nothing can take its place."""
        failure = str(self._record.get("failure", ""))
        # No machine can come in its place, or this launch has a failure of its own.
        is_final = self._launch.get("is_fixed") or self._launch.get("failure")
        has_failed = not failure.endswith(describe_end(0))  # an early exit with 0 is reported, too
        return failure if is_final and has_failed and not self.has_begun else ""

    def _send(self, message: dict[str, object]) -> None:
        if self._socket is not None:
            with contextlib.suppress(OSError):  # the daemon has died; open() sends all again
                self._socket.send(json.dumps(message).encode())
