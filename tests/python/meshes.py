"""Replicas on threads, with a real daemon, a clock that the test moves, and a fixed seed."""
import contextlib
import copy
import sys
import threading
import time
from unittest import mock

from daemons import DaemonTest

import weightmesh
from weightmesh._native.wait_line import WaitLine
from weightmesh._native import declarations as c

# Only a test that fails reaches these limits.
SECONDS_MAX = 60
PATIENT = {"round_deadline_ms": 1000 * SECONDS_MAX, "start_timeout_ms": 1000 * SECONDS_MAX}


def in_threads(work, *arguments):
    """Calls work(argument) on a thread for each argument, and returns the results."""
    results, errors = [None] * len(arguments), []

    def run(k):
        try:
            results[k] = work(arguments[k])
        except Exception as error:  # the test shows it
            errors.append(error)

    threads = [threading.Thread(target=run, args=[k], daemon=True) for k in range(len(arguments))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise type(errors[0])("; ".join(map(str, errors))) from errors[0]
    return results


def on_each_wait(act):
    """A patch. Calls act() about once a second while a Mesh of this process waits for others."""
    return mock.patch.object(WaitLine, "show", lambda *unused: act())


def move_step(mesh, by):
    """As if the replica had taken so many more steps."""
    course = mesh._training.course
    course.drive(c.EventKind.RESUME, record=course.record(), step=course.step + by)


class Clock(threading.local):
    """The time by which a replica measures its steps. Each thread has its own."""

    seconds = 0.0

    def __call__(self):
        return self.seconds


class Scheduler:
    """Has what the mesh uses of PyTorch's schedulers."""

    def __init__(self, warm_up=0):
        self.last_epoch = 0
        self.optimizer = mock.Mock(param_groups=[{"lr": 0}])
        self._warm_up = warm_up

    def step(self):
        self.last_epoch += 1
        self.optimizer.param_groups[0]["lr"] = min(self.last_epoch, self._warm_up)

    def state_dict(self):
        return {"last_epoch": self.last_epoch}

    def load_state_dict(self, state):
        self.__dict__.update(state)


class MeshTest(DaemonTest):
    """Each test has a daemon."""

    def setUp(self):
        self.daemon = self.start_daemon()
        self.clock = Clock()
        self.enterContext(mock.patch("weightmesh._native.course.monotonic", self.clock))
        if "torch" in sys.modules:
            sys.modules["torch"].manual_seed(1)

    def mesh(self, model, name, **options):
        options = {"run_id": self.id(), "socket_path": self.daemon.socket, **PATIENT, **options}
        return weightmesh.Mesh(model, replica_name=name, **options)

    def repeat(self, act, until):
        """Calls act() until until(its result) is true. Returns all results."""
        results, end = [act()], time.monotonic() + SECONDS_MAX
        while not until(results[-1]):
            self.assertLess(time.monotonic(), end, results[-1])
            results.append(act())
        return results

    @contextlib.contextmanager
    def meanwhile(self, step):
        """Calls step() again and again on another thread."""
        stop = threading.Event()

        def run():
            while not stop.is_set():
                step()

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def train(self, models, work, **options):
        """Runs work(mesh, model) for each model on a thread of its own; returns the results."""

        def run(k):
            with self.mesh(models[k], f"r{k}", replicas_min=len(models), **options) as mesh:
                return work(mesh, models[k])

        return in_threads(run, *range(len(models)))

    def refusal(self, models, **options):
        """Why the later of two founders is refused. It then comes with the other one's model."""

        def enter(k):
            try:
                self.mesh(models[k], f"r{k}", replicas_min=2, **options).leave()
            except RuntimeError as error:
                self.mesh(copy.deepcopy(models[1 - k]), "again", replicas_min=2, **options).leave()
                return str(error)

        (reason,) = filter(None, in_threads(enter, 0, 1))
        return reason
