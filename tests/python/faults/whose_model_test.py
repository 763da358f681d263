"""Tests which model wins when replicas have different histories, in the run and in its files.

For example, one may come with a file of another run, or may have trained alone. No trained model
may be lost.

The replicas run in this process with real daemons. Each model is filled with one value, which shows
where a replica's or a file's weights came from. A *founder* is a replica that is there when the run
begins, and a *joiner* comes later.
"""

import pathlib
import threading
import unittest
from unittest import mock

import numpy

from meshes import SECONDS_MAX, MeshTest, Scheduler, in_threads

from weightmesh._base import folder as _folder


def model(value):
    return {"w": numpy.full(5000, value, numpy.float32)}


def train(mesh, weights, stop, gain=1):
    for _ in mesh.until(stop):
        weights["w"] += gain
        mesh.step()


class WhoseModel(MeshTest):
    def setUp(self):
        super().setUp()
        self.folder = self.new_folder()

    def write(self, name, run_id, step):
        """Saves a checkpoint of `run_id`, whose weights and state hold the value `step`."""
        state = {"s": Scheduler()}
        state["s"].last_epoch = step
        with self.mesh(model(step), "old", run_id=run_id, start_step=step, state=state) as mesh:
            mesh.save(self.folder / name)

    def files(self):
        return {path.name: numpy.load(path)["model.w"][0] for path in self.folder.iterdir()}

    def start_from(self, *names):
        """Starts a run from the named files. Returns the set of (step, weight, state)."""

        def resume(name):
            weights, state = model(0), {"s": Scheduler()}
            options = {"resume": self.folder / name, "state": state, "replicas_min": len(names)}
            with self.mesh(weights, name, **options) as mesh:
                return mesh.steps, weights["w"][0], state["s"].last_epoch

        return set(in_threads(resume, *names))

    def test_a_file_of_another_run_begins_a_new_one(self):
        self.write("b", "last week", 2000)
        self.assertEqual(self.start_from("a", "b"), {(2000, 2000, 2000)})

    def test_a_founder_with_a_file_of_the_run_itself_goes_first(self):
        self.write("a", "last week", 2000)
        self.write("c", self.id(), 100)
        self.assertEqual(self.start_from("a", "b", "c"), {(100, 100, 100)})

    def test_a_joiner_takes_the_runs_model_and_keeps_its_old_file(self):
        self.write("b", "old", 2**24)
        path = self.folder / "b"
        log = self.enterContext(self.assertLogs("weightmesh"))
        with self.mesh(model(7), "a") as run, self.meanwhile(run.step):
            with self.mesh(model(0), "b", resume=path) as late:
                late.save(path, average=False)
                late.save(path, average=False)
            self.assertLess(late.steps, 2**24)
        self.assertEqual(self.files(), {"b": 7, f"b.old-step-{2**24}": 2**24})
        self.assertIn("the run keeps its own model", "".join(log.output))

    def test_a_lone_replica_saves_beside_a_later_model_and_over_an_earlier_one(self):
        other = self.start_daemon(f"--seed={self.daemon.address}")
        models, sockets = [model(0), model(0)], [self.daemon.socket, other.socket]
        meshes = in_threads(
            lambda k: self.mesh(models[k], f"r{k}", replicas_min=2, socket_path=sockets[k]), 0, 1
        )
        path = self.folder / "m"
        with meshes[0] as run, meshes[1] as lone:
            in_threads(lambda k: (train(meshes[k], models[k], 10), meshes[k].save(path)), 0, 1)
            other.kill()
            train(lone, models[1], 100, gain=-1)
            self.assertFalse(lone.save(path))
            self.assertEqual(self.files(), {"m": -80})
            train(run, models[0], 20)
            run.save(path, average=False)
            self.assertEqual(self.files(), {"m": 20})
            lone.save(path)
            self.assertEqual(self.files(), {"m": 20, "m.alone-r1": -80})

    def test_a_part_without_the_majority_averages_and_gets_false(self):
        with mock.patch("daemons.PATIENT", "--detection-target-ms=5000"):
            near = self.start_daemon()
            far = self.start_daemon(f"--seed={near.address}")
        models = [model(k) for k in range(5)]

        def enter(k):
            socket = (near if k < 2 else far).socket
            return self.mesh(models[k], f"r{k}", replicas_min=5, init="own", socket_path=socket)

        meshes = [self.enterContext(mesh) for mesh in in_threads(enter, *range(5))]
        far.kill()
        with self.assertLogs("weightmesh") as log:
            self.assertEqual(in_threads(lambda mesh: mesh.consensus(), *meshes[:2]), [False] * 2)
        self.assertEqual([weights["w"][0] for weights in models[:2]], [0.5] * 2)
        self.assertIn("only a part of the run", "".join(log.output))

    def test_a_loop_raises_if_better_weights_have_come_and_gone_during_one_step(self):
        weights, better = model(0), model(1000)
        with self.mesh(weights, "slow", checkpoint=self.folder / "m", replicas_min=1) as mesh:
            train(mesh, weights, 5)
            with self.mesh(better, "joiner", start_step=90, replicas_min=1) as joiner:
                train(joiner, better, 100)
            with self.assertRaisesRegex(RuntimeError, "not the job's final one"):
                train(mesh, weights, 100)
        self.assertEqual(self.files(), {"m": 100})

    def test_a_replica_leaves_with_a_fragment_in_flight_although_another_one_hangs(self):
        options = {"local_steps": 2, "fragments": 2, "local_steps_from": 0, "replicas_min": 2}
        leaver, sleeper = in_threads(
            lambda name: self.mesh(model(0), name, round_deadline_ms=None, **options), "a", "b"
        )
        with sleeper:
            leaver.step()
            thread = threading.Thread(target=leaver.leave, daemon=True)
            thread.start()
            thread.join(SECONDS_MAX)
            self.assertEqual(leaver.status, "left")

    def test_a_free_lock_on_another_mount_does_not_show_that_the_writer_is_dead(self):
        first, second = (_folder.FolderLock(self.folder, "writer") for _ in range(2))
        other_mount = _folder.lock_domain(pathlib.Path("/proc"))
        self.addCleanup(first.release)
        with mock.patch("fcntl.flock"):
            with mock.patch.object(_folder, "lock_domain", return_value=other_mount):
                self.assertTrue(first.take())
            self.assertFalse(second.take())


if __name__ == "__main__":
    unittest.main()
