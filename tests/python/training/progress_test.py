"""When local steps begin, how slow replicas keep up, and at which step a joiner goes on."""
import math
import unittest
from unittest import mock

import numpy

from meshes import MeshTest, Scheduler

from weightmesh._native.replica import Replica


def models(count):
    return [{"w": numpy.linspace(-50, 50, 9000, dtype=numpy.float32)} for _ in range(count)]


def falling(step, length=30):
    return 2 + 3 * math.exp(-step / length)


class Beginning(MeshTest):
    def last_single_step(self, mesh, step):
        end = mesh.steps + 1100
        while step().round and mesh.steps < end:
            pass
        return mesh.steps - 1

    def test_all_replicas_switch_in_one_round_though_only_one_sees_the_loss(self):
        def work(mesh, model):
            loss = lambda: falling(mesh.steps) if mesh.replica_name == "r2" else None
            return [mesh.steps for _ in range(240) if mesh.step(loss()).round][-5:]

        for wire in ("fp32", "int8"):
            found = self.train(models(4), work, local_steps=5, wire=wire, run_id=wire)
            self.assertEqual(found, [[223, 224, 229, 234, 239]] * 4)

    def test_without_a_loss_it_begins_late_and_says_so(self):
        with self.assertLogs("weightmesh") as logged:
            with self.mesh(models(1)[0], "r", local_steps=30) as mesh:
                self.assertEqual(self.last_single_step(mesh, mesh.step), 1024)
        self.assertIn("mesh.step(loss)", logged.output[0])

    def test_it_waits_for_the_warm_up(self):
        scheduler = Scheduler(warm_up=300)

        def step():
            scheduler.step()
            mesh.report("loss", falling(mesh.steps))
            return mesh.step()

        with self.mesh(models(1)[0], "r", local_steps=30, state={"s": scheduler}) as mesh:
            self.assertEqual(self.last_single_step(mesh, step), 325)

    def test_a_resumed_run_counts_on_and_a_consensus_is_no_step(self):
        def work(mesh, model):
            mesh.consensus()
            return self.last_single_step(mesh, mesh.step)

        options = dict(local_steps=5, local_steps_from=5040, start_step=5000)
        self.assertEqual(self.train(models(2), work, **options), [5040] * 2)


class Joining(MeshTest):
    def assert_joins_in_step(self, steps_before, **options):
        """In each round both replicas must have the same step and the same schedules."""
        seen = {"first": {}, "late": {}}

        def enter(name):
            state = {"before": Scheduler(), "after": Scheduler(), "epochs": Scheduler()}
            mesh = self.mesh(models(1)[0], name, state=state, **options)

            def step():
                state["before"].step()
                done = mesh.step(falling(mesh.steps))
                state["after"].step()
                if done.round:
                    seen[name][done.round] = mesh.steps, [s.last_epoch for s in state.values()]

            return mesh, step

        first, step = enter("first")
        for _ in range(steps_before):
            step()
        with first, self.meanwhile(step):
            late, step_late = enter("late")
            with late:
                end = late.steps + 300
                self.repeat(step_late, until=lambda _: late.steps >= end and len(seen["late"]) > 50)
        for round, progress in seen["late"].items():
            self.assertEqual(progress, seen["first"][round])

    def test_with_an_exchange_in_each_step(self):
        self.assert_joins_in_step(10)

    def test_after_local_steps_have_begun(self):
        self.assert_joins_in_step(300, local_steps=5)

    def test_while_local_steps_begin_by_themselves(self):
        self.assert_joins_in_step(10, local_steps=5)

    def test_while_local_steps_begin_at_a_given_step(self):
        self.assert_joins_in_step(10, local_steps=5, local_steps_from=40)

    def test_the_state_is_not_sent_at_every_step(self):
        with self.mesh(models(1)[0], "r") as mesh, mock.patch.object(Replica, "share") as share:
            with mock.patch("weightmesh._mesh.training.monotonic", lambda: mesh.steps / 100):
                for _ in range(220):
                    mesh.step()
        self.assertEqual(share.call_count, 2 + 4)


class Speeds(MeshTest):
    def race(self, loop):
        """The last replica is three times slower. Returns the steps that each has taken."""

        def work(outer, model):
            scheduler, taken, exchanges = Scheduler(), 0, []
            options = dict(local_steps=12, local_steps_from=0, state={"s": scheduler})
            with self.mesh(model, outer.replica_name, run_id="race", replicas_min=2, **options) as mesh:
                for step in loop(mesh):
                    self.assertEqual(scheduler.last_epoch, step)
                    self.clock.seconds += 3 if mesh.replica_name == "r1" else 1
                    taken += 1
                    if mesh.step().arrived:
                        exchanges.append(mesh.steps)
                    scheduler.step()
            self.assertEqual((mesh.steps, exchanges), (124, list(range(12, 124, 12))))
            return taken

        return self.train(models(2), work, init="own")

    def test_a_slow_replica_takes_fewer_steps_and_ends_with_the_others(self):
        self.assertEqual(self.race(lambda mesh: mesh.until(124)), [124, 2 * 12 + 8 * 4 + 2])

    def test_a_loop_that_counts_by_itself_takes_every_step(self):
        self.assertEqual(self.race(lambda mesh: range(124)), [124, 124])


if __name__ == "__main__":
    unittest.main()
