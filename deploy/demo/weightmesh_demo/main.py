"""The entry point of weightmesh_demo, in which daemons and trainers on this machine train a model.

It parses the options, makes the folder for the logs, and runs the Demo. Each signal that asks the
process to end becomes a KeyboardInterrupt, so that the demo ends its children first. The exit code
is 0 after a success, 1 after a failure and 2 for a wrong command line.
"""

from __future__ import annotations

import contextlib
import signal
import sys
import tempfile
from pathlib import Path
from collections.abc import Sequence

from weightmesh._base.messages import say
from weightmesh.launcher.host.signals import ENDING

from .child import Failure
from .demo import Demo
from .options import PROGRAM, UsageError, parse


def _interrupt(_number: int, _frame: object) -> None:
    for number in ENDING:  # a second signal must not cut the cleaning up short
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def _make_folder(wanted: str) -> Path:
    """Creates the folder that --work-dir names, or a temporary one."""
    try:
        folder = Path(wanted or tempfile.mkdtemp(prefix="weightmesh-demo-"))
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        name = f"the folder {wanted}" if wanted else "a temporary folder (see --work-dir)"
        raise Failure(f"cannot create {name}: {error.strerror}") from None
    return folder.absolute()


def main(words: Sequence[str], programs: Path) -> int:
    """Runs the demo with the arguments `words`, and returns the exit code.

    `programs` is the default folder of the daemon's and the trainer's executables.
    """
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text(PROGRAM)  # ps and pkill would see only "python3"
    for number in ENDING:
        signal.signal(number, _interrupt)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # with SIG_IGN exit codes would be lost
    where = ""
    try:
        options = parse(words, programs)
        folder = _make_folder(options.work_dir)
        where = f"\nAll logs are in {folder}"
        Demo(options, folder, sys.stdout.buffer, sys.stderr.buffer).run()
    except UsageError as error:
        say(f"{error}\nRun with --help for more information.", PROGRAM)
        return 2
    except (Failure, OSError, KeyboardInterrupt) as error:
        say(f"{str(error) or 'interrupted'}{where}", PROGRAM)
        return 1
    return 0
