"""A real daemon for the tests of the Python package, and replicas on threads."""
import contextlib
import os
import pathlib
import sys
import tempfile
import threading
import unittest
from unittest import mock

BUILD = pathlib.Path(os.environ["WEIGHTMESH_BUILD"])
if not os.environ.get("WEIGHTMESH_TEST_INSTALLED"):  # set it to test a wheel that is installed
    os.environ["WEIGHTMESH_LIBRARY"] = str(BUILD / "lib/libweightmesh.so")
    sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "client/python"))

from weightmesh.launcher import daemon  # noqa: E402


class Daemon(daemon.Daemon):
    """weightmeshd of the build on loopback, in a folder of its own."""

    def __init__(self, folder, *options):
        super().__init__(BUILD / "bin/weightmeshd", folder, *options)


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


class MeshTest(unittest.TestCase):
    """Each test has a daemon."""

    def setUp(self):
        folder = tempfile.TemporaryDirectory(prefix="weightmesh-")
        self.addCleanup(folder.cleanup)
        self.daemon = Daemon(folder.name)
        self.daemon.start()
        self.addCleanup(self.daemon.kill)

    def mesh(self, model, name, **options):
        import weightmesh

        options = {"run_id": self.id(), "socket_path": self.daemon.socket, **options}
        options.setdefault("start_timeout_ms", 60_000)
        return weightmesh.Mesh(model, replica_name=name, **options)

    @contextlib.contextmanager
    def meanwhile(self, step):
        """Calls step() again and again on another thread."""
        stop = threading.Event()

        def run():
            while not stop.is_set():
                step()

        thread = threading.Thread(target=run)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def train(self, models, work, **options):
        """Runs work(mesh, model) for each model on a thread of its own; returns the results."""
        results = [None] * len(models)

        def run(k):
            try:
                with self.mesh(models[k], f"r{k}", replicas_min=len(models), **options) as mesh:
                    results[k] = work(mesh, models[k])
            except Exception as error:  # the test shows it
                results[k] = error

        threads = [threading.Thread(target=run, args=(k,)) for k in range(len(models))]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        errors = [result for result in results if isinstance(result, Exception)]
        if errors:
            raise type(errors[0])("; ".join(map(str, errors)))
        return results
