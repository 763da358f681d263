"""Keeps a machine from waiting for a training job that has finished while it was away.

The *first* machine is the one whose `weightmesh run` opens a job; the others join it. The *token*
is the secret that identifies the job. If the first machine crashes, and a supervisor starts it
again with the same token after the others have finished, it would begin a new job, and overwrite
the finished model.

So a launcher that knows of such an end writes the marker `TOKEN_FILE.ended`. It holds the job's
public name, so a new token is not affected. These launches then exit with "job is over":

- The first machine's next launch. It removes the marker, so the launch after it begins a new job.
- Any launch that is still waiting to train when the marker appears.

A joining machine that finds the marker at its start keeps waiting, because it may have come for the
next job with this token.
"""

from __future__ import annotations

import contextlib
import threading
import time
from pathlib import Path

from .._base.messages import JOB_IS_OVER, Stop
from .arguments.job_token import Token
from .host.small_files import read_note, write_note

_POLL_SECONDS = 0.25
# The first machine leaves a new marker for this long, so that the other waiting machines see it.
_LINGER_SECONDS = 4 * _POLL_SECONDS
_MISSED = (
    "the job has ended, and this machine has missed its end or failed at it. So it does not train"
)


class EndMarker:
    """The marker of one token file, as one launch sees it. Without a token file it never exists.

    Call `watch` before the launch waits for anything, and `close` at its end.
    """

    def __init__(self, token_file: str | None, token: Token, is_first: bool) -> None:
        self._path = Path(f"{token_file}.ended") if token_file else None
        self._run_id = token.run_id()
        self._is_first = is_first
        self._appeared_at: float | None = None
        self._is_unwatched = threading.Event()

    def exists(self) -> bool:
        return self._path is not None and read_note(self._path) == self._run_id

    def write(self) -> None:
        if self._path is not None and not self.exists():
            with contextlib.suppress(OSError):  # the folder may be read-only
                write_note(self._path, self._run_id)

    def watch(self) -> None:
        """Begins to look for a new marker. On the first machine an existing one raises Stop."""
        existed = self.exists()
        # A marker that cannot be removed would keep every later job from starting.
        if existed and self._is_first and self._remove():
            raise self.error()
        if self._path is not None:
            # The main thread may hang in a connection attempt for as long as the marker exists.
            threading.Thread(target=self._poll, args=(existed,), daemon=True).start()

    @property
    def has_appeared(self) -> bool:
        return self._appeared_at is not None

    def unwatch(self) -> None:
        """Call it when the machine trains. From then on its daemon tells it of the job's end."""
        self._is_unwatched.set()

    def error(self) -> Stop:
        """The error with which a launch ends because of the marker."""
        advice = ". The next start of this line begins a new job" if self._is_first else ""
        return Stop(_MISSED + advice, JOB_IS_OVER)

    def close(self) -> None:
        """On the first machine, removes a marker that has appeared while it waited."""
        self.unwatch()
        if self._is_first and self._appeared_at is not None:
            time.sleep(max(0.0, self._appeared_at + _LINGER_SECONDS - time.monotonic()))
            self._remove()

    def _poll(self, existed: bool) -> None:
        while not self._is_unwatched.wait(_POLL_SECONDS):
            exists = self.exists()
            if exists and not existed:
                self._appeared_at = time.monotonic()
                return
            existed = exists

    def _remove(self) -> bool:
        assert self._path is not None
        with contextlib.suppress(OSError):
            self._path.unlink()
            return True
        return False
