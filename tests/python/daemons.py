"""Starts real daemons for tests.

If a daemon ends unexpectedly, its test fails at once and shows the daemon's log.
"""

import os
import pathlib
import re
import signal
import subprocess
import sys
import tempfile
import threading
import unittest

CHECKOUT = pathlib.Path(__file__).resolve().parents[2]
BUILD = pathlib.Path(os.environ.get("WEIGHTMESH_BUILD", CHECKOUT / "build/release"))
if not os.environ.get("WEIGHTMESH_TEST_INSTALLED"):  # set it to test a wheel that is installed
    os.environ["WEIGHTMESH_LIBRARY"] = str(BUILD / "lib/libweightmesh.so")
    sys.path.insert(0, str(CHECKOUT / "client/python"))

from weightmesh.launcher.node.daemon import Daemon  # noqa: E402

# A failure-detection time of a minute, so that a daemon on a busy host is not declared dead.
PATIENT = "--detection-target-ms=60000"
_WATCH_SECONDS = 0.1


class WatchedDaemon(Daemon):
    """A daemon whose unexpected end sends SIGTERM to the test's main thread.

    That signal also interrupts a test that is waiting inside the library.
    """

    _may_end = None

    def start(self, *arguments, **options):
        super().start(*arguments, **options)
        self._may_end = threading.Event()
        threading.Thread(target=self._watch, args=[self._may_end], daemon=True).start()

    def expect_end(self):
        """Call this before ending the daemon on purpose. Fails if it has already died."""
        if self._may_end is not None:
            was_asked = self._may_end.is_set()
            self._may_end.set()
            assert was_asked or self.poll() is None, self._last_words()

    def kill(self):
        self.expect_end()
        super().kill()

    def _watch(self, may_end):
        while not may_end.wait(_WATCH_SECONDS):
            if self.poll() is not None and not may_end.is_set():
                may_end.set()
                print(f"\n{self._last_words()}", file=sys.stderr, flush=True)
                signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)

    def _last_words(self):
        return f"A daemon has ended unasked, with status {self.poll()}:\n{self.log.read_text()}"


class DaemonTest(unittest.TestCase):
    """Its daemons, processes and folders last until the end of the test."""

    def run(self, result=None):
        def fail(*unused):
            # A second signal must not interrupt the cleanup.
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            if result is not None:
                result.stop()  # the trainers on other threads may never end
            self.fail("SIGTERM has ended the test. If a daemon is the cause, its log is above")

        before = signal.signal(signal.SIGTERM, fail)
        try:
            return super().run(result)
        finally:
            signal.signal(signal.SIGTERM, before)

    def new_folder(self):
        return pathlib.Path(self.enterContext(tempfile.TemporaryDirectory(prefix="weightmesh-")))

    def start_process(self, command, **options):
        process = self.enterContext(subprocess.Popen(command, **options))
        self.addCleanup(process.kill)
        return process

    def make_daemon(self, *arguments, **options):
        """Takes the arguments of the launcher's Daemon.

        The caller starts it, and the cleanup kills it.
        """
        daemon = WatchedDaemon(*arguments, **options)
        self.addCleanup(lambda: daemon.address and daemon.kill())
        return daemon

    def start_daemon(self, *options, programs=BUILD / "bin", http="none", folder=None, **more):
        """Starts a daemon on loopback. In an earlier one's `folder` it keeps that identity."""
        options = PATIENT, f"--http={http}", *options
        daemon = self.make_daemon(
            f"{programs}/weightmeshd", folder or self.new_folder(), *options, **more
        )
        daemon.start()
        return daemon

    def start_letter_mesh(self, programs=BUILD / "bin", options=()):
        """Two daemons with a trainer each. Returns the URL of the first daemon's page."""
        first = self.start_daemon(programs=programs, http="127.0.0.1:0")
        second = self.start_daemon(f"--seed={first.address}", programs=programs)
        for k, daemon in enumerate((first, second)):
            command = [f"{programs}/letter_trainer", f"--socket={daemon.socket}", f"--replica={k}"]
            command += ["--replicas=2", "--rounds=1000000", "--pace-ms=100", "--report-every=10"]
            self.start_process([*command, *options], stdout=subprocess.DEVNULL)
        return re.search(r"(http://\S+) shows the mesh", first.log.read_text())[1] + "/"

    def enter_machines(self, machines):
        """Enters Machines of client/python/examples, and watches the daemons that it starts."""
        machines.make_daemon = self.make_daemon
        return self.enterContext(machines)
