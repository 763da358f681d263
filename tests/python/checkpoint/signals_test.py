"""Tests that a script with Mesh(checkpoint=) saves before it ends.

Each script gets a signal at a chosen point, or ends in another way. Its own signal handler must run
only after the write.

Each script is a real process: PRELUDE, and then the lines that a test gives. Each step adds 1 to
the weights, so the checkpoint's weight must equal its step.
"""

import signal
import subprocess
import sys
import unittest

from checkpoint.saver_test import CheckpointTest, stored
from meshes import PATIENT, SECONDS_MAX

import weightmesh

# `number` is a signal, which the script sends to itself during the third of its nine steps.
PRELUDE = """
import os, sys, threading, time, numpy
from signal import *
sys.path.insert(0, {package!r})
import weightmesh
from weightmesh._storage.files import ArrayFile
signal(SIGINT, default_int_handler); signal(SIGHUP, SIG_DFL)  # the test may ignore them
PATH = {options!r}["checkpoint"]
weights = numpy.zeros(100, "f")
start = lambda: weightmesh.Mesh(dict(w=weights), **{options!r})
def learn(mesh, number=0):
    weights[:] += 1
    if number and mesh.steps == 2:
        raise_signal(number)
    mesh.step()
def train(mesh, number=0):
    for _ in mesh.until(9):
        learn(mesh, number)
"""
# Exit codes: 128 + N after an orderly exit for signal N, and -N if the signal ends the process.
TERM, USR1, KILLED = 128 + signal.SIGTERM, 128 + signal.SIGUSR1, -signal.SIGTERM
INTERRUPTED = -signal.SIGINT
NO_FILE = False  # in place of the checkpoint's step
# A line of script that removes the delays in the handling of Ctrl-C.
NO_DELAYS = (
    "from weightmesh._lifecycle import interrupt as i; i._DELAY_SECONDS_MIN=i._ECHO_SECONDS=0"
)


class Signals(CheckpointTest):
    def spawn(self, lines, **options):
        self.runs += 1
        self.path.unlink(missing_ok=True)
        options = {"run_id": f"job-{self.runs}", "checkpoint": str(self.path), **PATIENT, **options}
        options["socket_path"] = self.daemon.socket
        code = PRELUDE.format(package=weightmesh.__path__[0] + "/..", options=options)
        command = sys.executable, "-Buc", code + "\n".join(lines)
        return self.start_process(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)

    def check(self, code, step, *lines, prints=""):
        """Runs a script, and checks its exit code, its checkpoint's step and its output."""
        process = self.spawn(lines)
        output, errors = (each.decode() for each in process.communicate(timeout=SECONDS_MAX))
        found = process.returncode, self.path.exists() and stored(self.path), output.strip()
        self.assertEqual(found, (code, step and (step, step), prints), errors)
        self.assertNotIn("Exception ignored", errors)

    def test_the_next_step_writes_and_ends(self):
        self.check(TERM, 3, "train(start(), SIGTERM)")
        self.check(USR1, 3, "signal(SIGUSR1, SIG_IGN)", "train(start(), SIGUSR1)")
        self.check(TERM, 3, "mesh = start()", "for _ in range(9): learn(mesh, SIGTERM)")

    def test_the_other_replica_trains_on(self):
        process = self.spawn(["train(start(), SIGTERM)"], run_id="both", replicas_min=2)
        with self.start(run_id="both", replicas_min=2, checkpoint=self.folder / "own") as mesh:
            waits = [mesh.step().wait_seconds for _ in mesh.until(9)]
        self.assertLess(max(waits), SECONDS_MAX / 2)
        self.assertEqual((process.wait(), stored(self.path)[0]), (TERM, 3))
        self.assertEqual(stored(self.folder / "own")[0], 9)

    def test_a_handler_that_ends_the_process_runs_after_the_write(self):
        handler, loop = "signal(SIGTERM, lambda *_: print('own') or {})", "train(mesh, SIGTERM)"
        self.check(TERM, 3, handler.format("sys.exit(0)"), "mesh = start()", loop, prints="own")
        self.check(7, 3, "mesh = start()", handler.format("os._exit(7)"), loop, prints="own")

    def test_a_handler_may_call_the_one_before_it(self):
        first = "signal(SIGTERM, lambda *_: print(1))"
        second = "old = signal(SIGTERM, lambda *x: print(2) or old(*x))"
        self.check(TERM, 4, first, "mesh = start()", second, "train(mesh, SIGTERM)", prints="2\n1")

    def test_the_loop_sees_the_flag_of_a_handler_and_the_job_is_not_complete(self):
        lines = "seen = []; signal(SIGUSR1, lambda *_: seen.append(1)); mesh = start()"
        loop = "for _ in mesh.until(9):", " learn(mesh, SIGUSR1)", " if seen: break"
        for end in "", "mesh.leave()":
            self.check(USR1, 4, lines, *loop, end, "print(seen)", prints="[1]")

    def test_the_work_at_an_epochs_end_is_finished(self):
        loop = "mesh = start()", "for _, steps in mesh.epochs(3, 4):", " for _ in steps:learn(mesh)"
        self.check(TERM, 4, *loop, " raise_signal(SIGTERM); print('done')", prints="done")

    def test_the_last_write_is_finished(self):
        patch = "ArrayFile._dump = lambda *x, f=ArrayFile._dump: raise_signal(SIGTERM) or f(*x)"
        self.check(TERM, 9, patch, "train(start())")

    def test_after_the_loop_only_sigterm_ends_the_script(self):
        self.check(KILLED, 9, "train(mesh := start()); raise_signal(SIGTERM); print('on')")
        self.check(0, 9, "train(mesh := start()); raise_signal(SIGUSR1); print('on')", prints="on")

    def test_after_a_break(self):
        loop = "mesh = start()", "for _ in mesh.until(9): learn(mesh); break"
        self.check(0, 1, *loop)
        self.check(KILLED, 1, *loop, "raise_signal(SIGTERM); print('on')")
        self.check(1, NO_FILE, *loop, "raise KeyError")

    def test_a_model_that_could_not_be_written_fails_the_script(self):
        patch = "ArrayFile._dump = lambda *_: os.close(-1)"
        self.check(1, NO_FILE, patch, "train(start()); print('on')", prints="on")

    def test_a_closed_terminal_saves_unless_the_script_uses_that_signal(self):
        self.check(128 + signal.SIGHUP, 3, "train(start(), SIGHUP)")
        self.check(0, 9, "signal(SIGHUP, lambda *_: print(1)); train(start(), SIGHUP)", prints="1")
        self.check(0, 9, "signal(SIGHUP, SIG_IGN); train(start(), SIGHUP)")

    def test_ctrl_c_saves_and_raises(self):
        self.check(INTERRUPTED, 3, "train(start(), SIGINT)")
        self.check(INTERRUPTED, 3, "mesh = start()", "for _ in range(9): learn(mesh, SIGINT)")
        self.check(INTERRUPTED, 3, "signal(SIGINT, SIG_DFL); train(start(), SIGINT)")
        self.check(0, 9, "signal(SIGINT, SIG_IGN); train(start(), SIGINT)")
        self.check(INTERRUPTED, 9, "train(mesh := start()); raise_signal(SIGINT); print('on')")

    def test_a_script_goes_on_after_ctrl_c(self):
        seen = "print(numpy.load(PATH)['step'], mesh.status)"
        loop = "mesh = start()", "for _ in mesh.until(9):", " try: learn(mesh, SIGINT)"
        self.check(0, 9, *loop, f" except KeyboardInterrupt: {seen}", prints="3 training")
        handler = f"signal(SIGINT, lambda *_: {seen})"
        self.check(0, 9, handler, "train(mesh := start(), SIGINT)", prints="3 training")

    def test_ctrl_c_finds_the_handler_that_a_script_has_put_back(self):
        own = "mesh = start(); old = signal(SIGINT, print); learn(mesh); signal(SIGINT, old)"
        self.check(INTERRUPTED, 3, own, "train(mesh, SIGINT)")

    def test_ctrl_c_ends_a_step_that_hangs_and_a_loop_that_breaks(self):
        loop = NO_DELAYS, "mesh = start()", "for step in mesh.until(9):"
        hang, leave = "raise_signal(SIGINT); time.sleep(600)", "raise_signal(SIGINT); break"
        self.check(INTERRUPTED, 2, *loop, f" if step == 2: {hang}", " learn(mesh)")
        self.check(INTERRUPTED, 1, *loop[1:], f" learn(mesh); {leave}", "time.sleep(600)")

    def test_a_second_ctrl_c_ends_the_write_and_leaves_the_earlier_file(self):
        slow = "ArrayFile._dump = lambda *_: raise_signal(SIGINT) or time.sleep(600)"
        first = NO_DELAYS, "mesh = start(); learn(mesh); mesh.save(PATH)"
        self.check(INTERRUPTED, 1, *first, slow, "train(mesh, SIGINT)")
        self.assertEqual(list(self.folder.glob(f"*{self.path.name}*")), [self.path])

    def test_a_mesh_in_another_thread(self):
        thread = "t = threading.Thread(target=lambda: train(start(), SIGTERM)); t.start(); t.join()"
        self.check(KILLED, 3, thread)

    def test_a_fork_outlasts_the_warning_and_ends_by_sigterm(self):
        loop = "mesh = start()", "for _ in mesh.until(1):", " learn(mesh)"
        child = " if not os.fork(): raise_signal(SIGUSR1); raise_signal(SIGTERM); os._exit(0)"
        self.check(0, 1, *loop, child, "print(os.wait()[1])", prints=str(int(signal.SIGTERM)))


if __name__ == "__main__":
    unittest.main()
