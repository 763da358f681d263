"""Tests that the most trained weights win when trainers or daemons restart, in any order.

The daemons are real, and the replicas run in this process. Each model is filled with one value,
which shows whose weights a replica has. A *founder* is a replica that is there when the run begins,
and a *joiner* comes later. A replica is *alone* while it trains without a daemon.
"""

import threading
import unittest

import numpy

from meshes import SECONDS_MAX, MeshTest, Scheduler, in_threads, on_each_wait, move_step


def model(value):
    return {"w": numpy.full(5000, value, numpy.float32)}


class Restarts(MeshTest):
    def test_the_founder_with_the_newest_checkpoint_gives_weights_step_and_state(self):
        def resume(name, step, init):
            weights, scheduler = model(step), Scheduler()
            scheduler.last_epoch = step
            options = {"start_step": step, "state": {"s": scheduler}, "init": init, "run_id": init}
            with self.mesh(weights, name, replicas_min=3, **options) as mesh:
                return mesh.steps, scheduler.last_epoch, set(weights["w"].tolist())

        for init in ("first", "own"):
            places = ("a", 0), ("b", 300), ("c", 200)
            found = in_threads(lambda place, init=init: resume(*place, init), *places)
            self.assertEqual(found, [(300, 300, {300})] * 3)

    def test_a_joiner_with_a_newer_checkpoint_gives_its_weights_to_the_run(self):
        young, trained = model(0), model(7)
        with self.mesh(young, "young") as first:
            first.step()
            with self.mesh(trained, "trained", start_step=10**9) as late, self.meanwhile(late.step):
                self.repeat(first.step, until=lambda done: done.rejoined)
                first.leave()
        self.assertGreater(first.steps, 10**9)
        self.assertEqual(set(young["w"].tolist()) | set(trained["w"].tolist()), {7})

    def test_the_survivor_wins_against_a_run_that_was_started_anew(self):
        fresh, trained = model(0), model(7)
        with self.mesh(trained, "survivor", start_step=10**9) as survivor:
            self.daemon.kill()
            survivor.step()
            self.daemon.start()
            with self.mesh(fresh, "fresh") as restarted, self.meanwhile(survivor.step):
                self.repeat(restarted.step, until=lambda done: done.rejoined)
                restarted.leave()
        self.assertEqual(set(fresh["w"].tolist()) | set(trained["w"].tolist()), {7})

    def test_a_stop_that_a_replica_has_asked_for_alone_reaches_the_run(self):
        other = self.start_daemon(f"--seed={self.daemon.address}")
        other.kill()
        with self.mesh(model(7), "trained", start_step=10**9) as run, self.meanwhile(run.step):
            late = self.mesh(model(0), "late", socket_path=other.socket)
            with late:
                late.request_stop()
                self.start_daemon(f"--seed={self.daemon.address}", folder=other.log.parent)
                self.repeat(late.step, until=lambda done: done.rejoined)
                self.assertTrue(late.should_stop)
                self.repeat(late.step, until=lambda _: run.should_stop)

    def test_trainers_meet_again_after_all_daemons_have_restarted(self):
        other = self.start_daemon(f"--seed={self.daemon.address}")
        models, sockets = [model(1), model(2)], [self.daemon.socket, other.socket]
        first, second = in_threads(
            lambda k: self.mesh(models[k], f"r{k}", replicas_min=2, socket_path=sockets[k]), 0, 1
        )
        with first, second:
            for daemon in (self.daemon, other):
                daemon.kill()
            models[1]["w"] += 5
            move_step(second, 10**9 - second.steps)
            self.daemon.start()
            self.start_daemon(f"--seed={self.daemon.address}", folder=other.log.parent)
            with self.meanwhile(second.step):
                self.repeat(first.step, until=lambda done: done.arrived)
                first.leave()
        self.assertEqual(set(models[0]["w"].tolist()), {6})

    def test_a_trainer_without_a_daemon_enters_its_run_when_one_comes(self):
        self.daemon.kill()
        with self.mesh(model(1), "r") as mesh:
            self.daemon.start()
            self.repeat(mesh.step, until=lambda _: mesh.status == "training")

    def test_a_run_that_has_ended_hands_nothing_to_the_next_one(self):
        def job(name, value):
            weights = model(value)
            with self.mesh(weights, name, replicas_min=2) as mesh:
                found = mesh.steps, set(weights["w"].tolist())
                for _ in mesh.until(20):
                    weights["w"] += 1
                    mesh.step()
                if name == "slow" and value == 0:  # it is still there when the next job begins
                    has_waited.wait(SECONDS_MAX)
            return found

        def jobs(name):
            first = job(name, 0)
            if name == "fast":
                self.enterContext(on_each_wait(has_waited.set))
            return first, job(name, 100)

        has_waited = threading.Event()
        found = in_threads(jobs, "fast", "slow")
        self.assertEqual(found, [((0, {0}), (0, {100}))] * 2)

    def test_a_resumed_run_passes_earlier_stops_at_once(self):
        def work(mesh, _):
            agreed = []
            for stop in (10, 20, 30):
                for _ in mesh.until(stop):
                    mesh.step()
                agreed.append(mesh.consensus())
            return agreed, mesh.steps

        found = self.train([model(1), model(2)], work, start_step=25)
        self.assertEqual(found, [([True] * 3, 30)] * 2)


class SecondMesh(MeshTest):
    def test_it_takes_the_place_of_the_first_and_starts_anew(self):
        first = self.mesh(model(1), "r")
        first.step()
        weights = model(2)
        with self.mesh(weights, "r") as second:
            self.assertEqual((second.steps, second.step().round, weights["w"][0]), (0, 1, 2))
        with self.assertRaisesRegex(ValueError, "a later Mesh"):
            first.step()

    def test_another_model_needs_another_run(self):
        with self.mesh(model(1), "r") as first:
            with self.assertRaisesRegex(RuntimeError, "another Mesh in run"):
                self.mesh({"v": numpy.zeros(3, numpy.float32)}, "r")
            self.assertEqual(first.step().round, 1)


if __name__ == "__main__":
    unittest.main()
