"""Training: forked trainers for the tests of networks with NAT, firewalls and broken links.

The trainers run until the test ends them. In each gossip *round*, a replica *pulls* slices of the
model (segments) from a peer. The trainers count the rounds, the pulls that were due, and those that
arrived, so that a test can tell whether weights flow.
"""

import multiprocessing
import sys
import time

import numpy
from daemons import CHECKOUT

import weightmesh

sys.path.insert(0, str(CHECKOUT / "client/python/examples"))
sys.path.insert(0, str(CHECKOUT / "tests/bench/links"))

# Only a test that fails waits so long.
PATIENCE_SECONDS = 60
# Half of each model keeps this value, so a packet capture would reveal unencrypted weights.
MARK = numpy.float32(1234.5678)
_FORK = multiprocessing.get_context("fork")


def eventually(condition):
    end = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(0.05)
    return True


class Training:
    """A context manager. Each replica trains toward its own number, so only syncs unite them."""

    def __init__(self, machines, members=None, parameters=100_000):
        self.members = list(range(machines.count) if members is None else members)
        # By replica: its rounds, the pulls that were due, and those that arrived.
        self._counts = {k: _FORK.Array("q", 3) for k in self.members}
        self._results = _FORK.Queue()
        self._ending = _FORK.Event()
        self._processes = {
            k: _FORK.Process(target=self._train, args=(k, machines.socket(k), parameters))
            for k in self.members
        }

    def __enter__(self):
        for process in self._processes.values():
            process.start()
        return self

    def __exit__(self, *unused):
        for k in list(self.members):
            self.kill(k)

    def kill(self, k):
        self._processes[k].kill()
        self._processes[k].join()
        self.members.remove(k)

    def share_of_next(self, rounds):
        """Waits for so many rounds of each replica. Returns the share of pulls that arrived."""
        before = {k: self._counts[k][:] for k in self.members}
        if not eventually(lambda: all(self._counts[k][0] >= before[k][0] + rounds for k in before)):
            return 0
        _, due, arrived = sum(numpy.subtract(self._counts[k][:], before[k]) for k in before)
        return arrived / max(due, 1)

    def recovers(self, rounds=10):
        """Whether, sooner or later, all pulls of so many rounds in a row arrive."""
        return eventually(lambda: self.share_of_next(rounds) == 1)

    def final_models(self):
        """Ends with an exact average. Returns each replica's mean weight, or None if it failed."""
        self._ending.set()
        return [self._results.get(timeout=PATIENCE_SECONDS) for _ in self.members]

    def _train(self, k, socket, parameters):
        marked, trained = numpy.full((2, parameters // 2), MARK)
        with weightmesh.Mesh(
            {"marked": marked, "trained": trained},
            run_id="between-sites",
            replica_name=f"r{k}",
            replicas_min=len(self._processes),
            socket_path=socket,
        ) as mesh:
            while not self._ending.is_set():
                trained += 0.1 * (k - trained)
                done = mesh.step()
                with self._counts[k].get_lock():
                    self._counts[k][:] = numpy.add(
                        self._counts[k][:], (1, max(done.segments, 1), done.arrived)
                    )
                time.sleep(0.01)
            agreed = mesh.consensus(epsilon=1e-6, timeout=PATIENCE_SECONDS)
            self._results.put(float(trained.mean()) if agreed else None)
