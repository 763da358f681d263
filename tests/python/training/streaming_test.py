"""Tests local steps with fragments, as in streaming DiLoCo, and low-bit formats, with NumPy.

*Local steps* are the optimizer steps between two syncs of a weight. Each *round* averages (*mixes*)
one *fragment* of the model, while training goes on. The *outer step* is the optimizer step, with
momentum, that is applied to the averaged change of the weights, as in DiLoCo. The *start* is a
first phase without it. The formats mod8 and mod4 send only each weight's low bits, so they work
only while the replicas differ by less than a limit, the *reach*. MeshTest starts a real daemon, and
its `train` runs work(mesh, model) on one thread per replica.
"""

import logging
import threading
import time
import unittest

import numpy

from meshes import MeshTest, Scheduler, move_step

SIZE = 20_011
STREAMS = {"local_steps": 30, "fragments": 10, "local_steps_from": 0}


def start(seed=1, size=SIZE):
    return numpy.random.default_rng(seed).standard_normal(size, numpy.float32)


def update(replica, step):
    return 1e-3 * numpy.random.default_rng([replica, step]).standard_normal(SIZE, numpy.float32)


def number(mesh):
    return int(mesh.replica_name[1:])


def train(mesh, model, stop):
    """Returns the steps after which a round was mixed."""
    mixed = []
    while mesh.steps < stop:
        model["w"] += update(number(mesh), mesh.steps)
        if mesh.step().round:
            mixed.append(mesh.steps)
    return mixed


def distance(models):
    return float(numpy.std([model["w"] for model in models], axis=0).mean())


class Arithmetic(MeshTest):
    def test_the_weights_follow_the_formula_and_the_start_has_no_outer_step(self):
        every, fragments, first, steps = 6, 6, 8, 40
        models = [{"w": start()}, {"w": start()}]
        options = {"local_steps": every, "fragments": fragments, "local_steps_from": first}
        self.train(models, lambda *both: train(*both, steps), outer_momentum=0.85, **options)

        weights = numpy.stack([start(), start()]).astype(float)  # one row for each replica
        outer = weights[0].copy()  # the outer optimizer's state
        in_flight = None
        for step in range(1, steps + 1):
            weights += [update(k, step - 1) for k in range(2)]
            if in_flight is not None:
                part, sent = in_flight
                mean = sent.mean(0)
                change = mean - outer[part]
                if step < first:
                    outer[part] = mean
                    weights[:, part] = weights[:, part] + mean - sent
                else:
                    outer[part] += 0.55 * change
                    weights[:, part] = mean + 0.40 * change
            fragment = step % fragments
            part = slice(SIZE * fragment // fragments, SIZE * (fragment + 1) // fragments)
            in_flight = part, weights[:, part].copy()
        numpy.testing.assert_allclose([model["w"] for model in models], weights, atol=1e-5)

    def test_rounds_are_spread_evenly_over_the_local_steps(self):
        models = [{"w": start()}, {"w": start()}]
        options = {**STREAMS, "local_steps": 10, "fragments": 4}
        for mixed in self.train(models, lambda *both: train(*both, 20), **options):
            self.assertEqual(mixed, [5, 8, 10, 13, 15, 18, 20])

    def test_low_bits_keep_replicas_as_close_as_fp32_and_int8_warns(self):
        def run(wire):
            models = [{"w": 100 * start()} for _ in range(3)]
            self.train(models, lambda *both: train(*both, 300), run_id=wire, wire=wire, **STREAMS)
            return distance(models)

        exact = run("fp32")
        self.assertLess(run("mod8"), 1.1 * exact)
        self.assertLess(run("mod4"), 1.3 * exact)
        with self.assertLogs("weightmesh") as logs:
            run("int8")
        self.assertEqual(sum("use the wire mod8" in line for line in logs.output), 3)

    def test_the_reach_widens_until_replicas_that_were_far_apart_meet(self):
        def work(mesh, _model):
            shares = []
            for _ in range(300):
                mesh.step()
                shares.append(mesh.out_of_reach)
            return shares

        models = [{"w": start(1)}, {"w": start(2)}]
        options = {**STREAMS, "local_steps": 10, "outer_rate": 1, "outer_momentum": 0}
        for shares in self.train(models, work, wire="mod4", init="own", **options):
            self.assertGreater(max(shares), 0.9)
            self.assertEqual(shares[-1], 0)
        self.assertLess(distance(models), 1e-3)

    def test_weights_that_stay_out_of_reach_are_told_once(self):
        def warnings(other, run_id):
            def work(mesh, _model):
                for _ in range(150):
                    mesh.step()

            options = {**STREAMS, "local_steps": 10, "outer_rate": 1, "outer_momentum": 0}
            with self.assertLogs("weightmesh") as logs:
                logging.getLogger("weightmesh").info("a log must not be empty")
                models = [{"w": start()}, {"w": other}]
                self.train(models, work, wire="mod4", init="own", run_id=run_id, **options)
            return sum("out of the wire's reach" in line for line in logs.output)

        # The sample in a header shows a distance at once, but hardly that of a few weights.
        self.assertEqual(warnings(start(2), "all"), 0)
        self.assertEqual(warnings(start() + (numpy.arange(SIZE) % 499 == 7).astype("f"), "few"), 2)

    def test_wrong_settings_name_the_cure(self):
        for options, text in (
            ({"fragments": 4}, "set local_steps"),
            ({"fragments": 40, "local_steps": 30}, "at most as many fragments"),
            ({"local_steps": "fast"}, "or 'auto'"),
            ({"local_steps": "auto", "mode": "overlap"}, "lockstep"),
            ({"local_steps": 600, "fragments": 300}, "give 1 to 256"),
        ):
            with self.assertRaisesRegex(ValueError, text):
                self.mesh({"w": start()}, "r", **options)


class ComingAndGoing(MeshTest):
    def test_a_replica_joins_with_exact_weights_and_falls_into_step(self):
        size = 3_100_001  # so that the weights go in several windows
        first, late = {"w": start(1, size)}, {"w": start(2, size)}
        options = {"wire": "mod4", **STREAMS}
        seen = {}

        def step():
            done = running.step()
            seen[done.round] = running.steps

        running = self.mesh(first, "r0", **options)
        with running, self.meanwhile(step), self.mesh(late, "r1", **options) as joiner:
            self.assertTrue(numpy.array_equal(late["w"], start(1, size)))
            rounds = []
            while len(rounds) < 8:
                done = self.repeat(joiner.step, until=lambda done: done.round)[-1]
                rounds.append((done, joiner.steps))
        for done, steps in rounds[1:]:
            self.assertEqual((steps, done.arrived), (seen[done.round], done.segments))

    def test_a_replica_that_is_one_round_behind_in_steps_catches_up(self):
        def work(mesh, model):
            train(mesh, model, 12)
            move_step(mesh, -3 * number(mesh))  # as after a join within a step
            seen = {}
            for _ in mesh.until(30):
                done = mesh.step()
                seen[done.round] = mesh.steps
            return max(seen.items())

        one, other = self.train([{"w": start()}, {"w": start()}], work, **STREAMS)
        self.assertEqual((one, other), ((9, 30), (9, 30)))

    def test_training_goes_on_after_a_restart_of_the_daemon(self):
        has_died = threading.Barrier(2, action=self.daemon.kill, timeout=60)
        is_back = threading.Barrier(2, action=self.daemon.start, timeout=60)

        def work(mesh, model):
            def step():
                time.sleep(0.005)  # leaves the processor to the daemon
                model["w"] += update(number(mesh), mesh.steps)
                return mesh.step()

            train(mesh, model, 60)
            has_died.wait()
            self.repeat(step, until=lambda _: mesh.status == "alone")
            is_back.wait()
            self.repeat(step, until=lambda done: done.arrived and not done.rejoined)
            stops.append(mesh.steps + 600)
            for _ in mesh.until(stops[0]):
                mesh.step()
            return mesh.status, mesh.consensus()

        models, stops = [{"w": start()}, {"w": start()}], []
        results = self.train(models, work, wire="mod8", **STREAMS)
        self.assertEqual(results, [("training", True)] * 2)
        self.assertLess(distance(models), 1e-6)

    def test_a_checkpoint_holds_one_model_and_training_goes_on_from_it(self):
        path = self.new_folder() / "model.npz"

        def work(mesh, model):
            train(mesh, model, 50)  # a fragment is in flight
            self.assertTrue(mesh.save(path))
            return model["w"].copy(), train(mesh, model, 62)

        models = [{"w": start()}, {"w": start()}]
        (one, mixed), (other, _) = self.train(models, work, wire="mod4", **STREAMS)
        numpy.testing.assert_allclose(one, other, atol=1e-6, rtol=0)
        self.assertEqual(mixed, [54, 57, 60])
        resumed = {"w": start(2)}
        with self.mesh(resumed, "r0", run_id="again", resume=path, wire="mod4", **STREAMS) as mesh:
            self.assertEqual(mesh.steps, 50)
        numpy.testing.assert_allclose(resumed["w"], one, atol=1e-6, rtol=0)

    def test_the_best_model_is_not_taken_for_a_jump(self):
        def work(mesh, model):
            train(mesh, model, 150)
            self.assertTrue(mesh.consensus())
            model["w"] += 5 * number(mesh)
            self.assertTrue(mesh.take_best(number(mesh)))
            train(mesh, model, 210)

        models = [{"w": start()}, {"w": start()}]
        self.train(models, work, wire="mod8", **STREAMS)
        numpy.testing.assert_allclose(models[0]["w"], start() + 5, atol=0.2)

    def test_a_slow_replica_skips_steps_and_ends_with_the_others(self):
        def work(mesh, _model):
            taken = 0
            for _ in mesh.until(180):
                self.clock.seconds += 3 if number(mesh) else 1
                mesh.step()
                taken += 1
            return taken, mesh.steps, mesh.consensus()

        fast, slow = self.train([{"w": start()}, {"w": start()}], work, **STREAMS)
        self.assertEqual((fast, slow), ((180, 180, True), (100, 180, True)))


class Choosing(MeshTest):
    def test_the_start_lasts_four_warm_ups(self):
        scheduler = Scheduler(warm_up=100)
        options = {"state": {"s": scheduler}, "local_steps": 10, "fragments": 10}
        with self.mesh({"w": start()}, "r0", **options) as mesh:
            starting = []
            for _ in mesh.until(450):
                scheduler.step()
                mesh.step()
                starting.append(not mesh._training.course.plan.has_outer_step)
        self.assertEqual(sum(starting), 4 * 100 - 1)


if __name__ == "__main__":
    unittest.main()
