"""Fixtures for the tests of the Lightning and transformers callbacks.

ScriptedMesh replaces Mesh, so that a test can make the run's step jump. Latecomer lets a replica
join a real run at a chosen step.
"""

import copy
import inspect
import multiprocessing
import os
import signal
import time
import types
from unittest import mock

import torch
import torch.distributed as dist
from ranks.groups import GroupsTest
from meshes import PATIENT, SECONDS_MAX, on_each_wait

from weightmesh import Mesh
from weightmesh._native.replica import Request
from weightmesh._base.model_version import ModelVersion

torch.set_num_threads(1)
FORK = multiprocessing.get_context("fork")


class ScriptedMesh:
    """A fake Mesh without a daemon, whose step moves as the test says.

    - `joins`: the step at which the replica joins the run.
    - `rejoins`: maps a step to the step to which the replica then jumps, once each.
    - `stride`: how far the run moves in one step of this replica, which is slow if it is above 1.
    - `donor`: the ScriptedMesh of an earlier training. A join or rejoin loads its state of three
      steps earlier.
    - `is_due`: the steps at which other replicas wait for an exact average (consensus).
    - `hears_stop`: the step at which another replica's early stop arrives.
    - `requests`: an operator's requests, by step.
    """

    run_id, seed, best_score, dropped_run = "run", 0, None, None

    def __init__(
        self,
        joins=None,
        rejoins=(),
        stride=1,
        donor=None,
        name="a",
        is_due=(),
        hears_stop=None,
        replicas=1,
        requests=(),
    ):
        self.replica_name, self.seed = name, ord(name)
        self._joins, self._rejoins, self._stride, self._donor = joins, dict(rejoins), stride, donor
        self._is_due, self._hears_stop = is_due, hears_stop
        self._replicas = replicas
        self._requests = dict(requests)
        self.should_stop = self.consensus_is_due = self.has_left = False
        self.reports = []  # (ticket, step, path) of each checkpoint
        self._lacks_training = False
        self.agreed = []  # the step of each consensus
        self.dumps = {}  # by step: the state_dicts of `state`
        self.losses = []  # as given to `step`
        self.totals = set()  # the lengths of the run that were given to `until`

    def __call__(self, model, record, state, start_step, **unused):
        self.given_record = record
        self._state, self.steps = state, start_step
        if self._joins is not None:
            self._jump(self._joins)
        return self

    def patch(self):
        return mock.patch("weightmesh.integrations._framework_replica.ResumedMesh", self)

    def until(self, stop, total=None):
        self.totals.add(total)
        self._stop = stop
        while self.steps < stop:
            yield self.steps

    def step(self, loss):
        self.losses.append(loss)
        self.steps += 1
        self._skip(min(self._stride - 1, self._stop - self.steps))
        self.dumps[self.steps] = copy.deepcopy({k: v.state_dict() for k, v in self._state.items()})
        if self.steps in self._rejoins:
            self._jump(self._rejoins.pop(self.steps))
        self.consensus_is_due = self.steps in self._is_due
        self.should_stop |= self.steps == self._hears_stop
        return types.SimpleNamespace(round=self.steps, rejoined=False)

    def show_loss(self, loss):
        pass

    def consensus(self):
        self.agreed.append(self.steps)
        self.consensus_is_due = False
        return True

    def request_stop(self):
        self.should_stop = True

    def poll_request(self):
        return self._requests.get(self.steps, Request())

    def report_checkpoint(self, ticket, step, path):
        self.reports.append((ticket, step, path))

    def version(self):
        return ModelVersion(self.run_id, self.steps, self.steps)

    def record(self):
        return {"step": self.steps}

    def replicas(self):
        return self._replicas

    def leave(self):
        self.has_left = True

    def _jump(self, step):
        self.steps = step - 3
        for name, part in self._state.items():
            part.load_state_dict(copy.deepcopy(self._donor.dumps[self.steps][name]))
        self._skip(3)

    def _skip(self, steps):
        """Skips steps, and advances the first scheduler to match, as Mesh does."""
        self.steps += steps
        scheduler = self._state.get("scheduler") or self._state.get("scheduler 0")
        for _ in range(steps if scheduler else 0):
            scheduler.step()


class Latecomer:
    """Lets replica 2 join after step `after`, while the replicas 0 and 1 train.

    A join needs some steps of the others. They take one each time that replica 2 has to wait.
    """

    def __init__(self, after):
        self._after = after
        self._is_ready, self._may_join, self._has_joined = (FORK.Event() for _ in range(3))
        self._waits = FORK.RawValue("q")

    def before_start(self, replica):
        if replica == 2:
            on_each_wait(self._count_wait).start()  # until this fork ends
            self._is_ready.set()
        assert (self._may_join if replica == 2 else self._is_ready).wait(2 * SECONDS_MAX)

    def after_start(self, replica):
        if replica == 2:
            self._has_joined.set()

    def after_step(self, step):
        if step >= self._after:
            waits, end = self._waits.value, time.monotonic() + SECONDS_MAX
            self._may_join.set()
            while not self._has_joined.is_set() and self._waits.value == waits:
                assert time.monotonic() < end, "replica 2 does not come"
                time.sleep(0.01)

    def _count_wait(self):
        self._waits.value += 1


class LeadingLatecomer(Latecomer):
    """A Latecomer with the best weights, which puts the others out of the run until they take them.

    They ask for them only when their current step ends, and replica 2 could finish a toy training
    alone before that. So until they are back, it takes a step only when both have had to wait.
    """

    def __init__(self, after):
        super().__init__(after)
        self._has_waited = [FORK.Event(), FORK.Event()]

    def before_start(self, replica):
        if replica == 2:
            step = Mesh.step

            def paced_step(mesh, loss):
                self._wait_for_others(mesh)
                return step(mesh, loss)

            mock.patch.object(Mesh, "step", paced_step).start()  # until this fork ends
        else:
            on_each_wait(self._has_waited[replica].set).start()
        super().before_start(replica)

    def _wait_for_others(self, mesh):
        for event in self._has_waited:
            event.clear()
        end = time.monotonic() + SECONDS_MAX
        while mesh.replicas() < 3 and not all(event.is_set() for event in self._has_waited):
            assert time.monotonic() < end, "the replicas 0 and 1 do not come back"
            time.sleep(0.01)


def signal_all():
    """Sends SIGUSR1 as Slurm does: to this process and to the workers of its data loaders."""
    for process in [multiprocessing.current_process(), *multiprocessing.active_children()]:
        os.kill(process.pid, signal.SIGUSR1)


def _refusing_default_group(send):
    """Wraps a collective, so that it fails if weightmesh sends objects by the default group.

    On GPUs that group uses NCCL, which the package must not use for objects.
    """

    def checked(*arguments, **named):
        caller = inspect.currentframe().f_back
        # Lightning's `broadcast` is only a wrapper, so its caller counts.
        caller = caller.f_back if caller.f_code.co_name == "broadcast" else caller
        group = inspect.signature(send).bind(*arguments, **named).arguments.get("group")
        is_ours = caller.f_globals["__name__"].startswith("weightmesh.")
        assert not (is_ours and group in (None, dist.group.WORLD)), "objects would go by NCCL"
        return send(*arguments, **named)

    return checked


class FrameworkTest(GroupsTest):
    def setUp(self):
        super().setUp()
        self.addCleanup(signal.signal, signal.SIGUSR1, signal.SIG_DFL)
        for name in "all_gather_object", "broadcast_object_list":
            checked = _refusing_default_group(getattr(dist, name))
            self.enterContext(mock.patch.object(dist, name, checked))

    def options(self, replica, **more):
        """Returns the options for the MeshCallback of one replica."""
        names = {"run_id": self.id(), "replica_name": f"r{replica}"}
        return {**names, **PATIENT, "socket_path": self.daemon.socket, "replicas_min": 2, **more}

    def run_replicas(self, work, replicas):
        return [ranks[0] for ranks in self.run_groups(lambda k, _: work(k), replicas, workers=1)]

    def assert_one_model(self, models):
        for model in models[1:]:
            torch.testing.assert_close(model, models[0], atol=5e-3, rtol=0)


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, items):
        self._items = items

    def __iter__(self):
        return (self._items[k] for k in range(len(self._items)))


def flat(state_dict):
    return torch.cat([value.flatten() for _, value in sorted(state_dict.items())]).tolist()
