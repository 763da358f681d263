"""Launch: starts one `weightmesh run` for a test, and observes its output and its processes.

Every wait polls for a condition. It fails after PATIENCE_SECONDS, which only a broken test reaches,
or as soon as the launcher or its daemon ends unexpectedly. Time in which a process has to wait for
a core does not count, so that the tests that run beside this one cannot make it fail.
"""

import contextlib
import json
import os
import pathlib
import re
import shlex
import subprocess
import tempfile
import time

TRAINER = pathlib.Path(__file__).resolve().with_name("launched_trainer.py")
PATIENCE_SECONDS = 120


def eventually(find, explain):
    """Polls find() until its result is true, and returns that. explain() describes a timeout."""
    waited, last = 0, time.monotonic()
    while not (found := find()):
        now, processes_per_core = time.monotonic(), os.getloadavg()[0] / os.cpu_count()
        waited, last = waited + (now - last) / max(1, processes_per_core), now
        if waited > PATIENCE_SECONDS:
            raise AssertionError(f"not after {PATIENCE_SECONDS} s: {explain()}")
        time.sleep(0.02)
    return found


def read_text(path):
    """Empty if the file is gone, or is no file."""
    try:
        return pathlib.Path(path).read_text(errors="replace")
    except OSError:
        return ""


def read_process(pid, name):
    return read_text(f"/proc/{pid}/{name}")


def state_and_parent(pid):
    words = read_process(pid, "stat").rpartition(")")[2].split()
    return (words[0], int(words[1])) if words else ("X", 0)


def lives(pid):
    return state_and_parent(pid)[0] not in "XZ"


def descendants(ancestor):
    """Returns the pids of all descendants, parents first."""
    pids = map(int, filter(str.isdigit, os.listdir("/proc")))
    parents = {pid: state_and_parent(pid)[1] for pid in pids}
    found = [ancestor]
    for parent in found:
        found += [pid for pid in parents if parents[pid] == parent]
    return found[1:]


class Launch:
    """Calls spawn(command, **options). The output goes into files in `folder`."""

    def __init__(self, folder, command, spawn=subprocess.Popen, **options):
        own = pathlib.Path(tempfile.mkdtemp(dir=folder))
        self._output, self._errors = own / "output", own / "errors"
        self.daemon_may_end = False
        self.began = time.monotonic()
        options.setdefault("stdin", subprocess.DEVNULL)
        with self._output.open("w") as output, self._errors.open("w") as errors:
            self.process = spawn(list(map(str, command)), stdout=output, stderr=errors, **options)

    def __str__(self):
        return f"exit code {self.process.poll()}\n{self.errors()}{self._output.read_text()}"

    def errors(self):
        return self._errors.read_text()

    def output(self):
        return self._output.read_text()

    def says(self, pattern):
        """Waits until standard error has the pattern, and returns the match."""
        return self._await(lambda: re.search(pattern, self.errors(), re.MULTILINE))

    def line_for_others(self):
        """Returns the command that the launcher prints for the other machines to join with."""
        return shlex.split(self.says(r"^    (weightmesh (?:run|check) .*)\n")[1])

    def join_options(self):
        """Returns --token-file and --join from that command, with their values."""
        return shlex.split(self.says(r"^    weightmesh \w+ (--token-file .*? --join \S+)")[1])

    def token(self):
        """Returns the token in the file that the printed command names."""
        return pathlib.Path(self.join_options()[1]).read_text().strip()

    def events(self, name, count=1):
        """Waits for so many lines of JSON with that event, and returns all of them."""

        def find():
            lines = self._output.read_text().split("\n")[:-1]
            found = [each for each in map(json.loads, lines) if each["event"] == name]
            return found if len(found) >= count else None

        return self._await(find)

    def wait(self):
        self._await(lambda: self.process.poll() is not None)
        return self.process.returncode

    def descendants(self):
        return descendants(self.process.pid)

    def daemon(self):
        (pid,) = (p for p in self.descendants() if read_process(p, "comm") == "weightmeshd\n")
        return pid

    def kill(self):
        """Kills the launcher and all its processes at once, as if the machine had failed."""
        if self.process.poll() is None:
            for pid in (self.process.pid, *self.descendants()):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, 9)
        self.process.wait()

    def _await(self, find):
        def find_while_it_runs():
            has_ended = self.process.poll() is not None
            found = find()
            if not self.daemon_may_end and re.search("the daemon (has|was) ended", self.errors()):
                raise AssertionError(f"the daemon has ended unasked: {self}")
            if has_ended and not found:
                raise AssertionError(f"the launcher has ended: {self}")
            return found

        return eventually(find_while_it_runs, self.__str__)
