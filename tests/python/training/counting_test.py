"""All replicas are at one step in each round, whatever happens while one of them joins or pauses."""
import json
import threading
import time
import unittest
from unittest import mock

import numpy

from meshes import MeshTest, Scheduler, in_threads, move_step

from weightmesh._native.replica import Replica
from weightmesh._native.result import Result

FOR_EVER = 10**12


class Trainer:
    """Notes its step and its scheduler's in each round."""

    def __init__(self, test, name, **options):
        self.scheduler = Scheduler()
        options = {"state": {"s": self.scheduler}, **options}
        self.mesh = test.mesh({"w": numpy.ones(9000, numpy.float32)}, name, **options)
        test.addCleanup(self.mesh.leave)
        test.addCleanup(test.daemon.kill)  # so nobody waits when it leaves
        self.seen = {}

    def step(self):
        self.scheduler.step()
        done = self.mesh.step()
        if done.arrived:
            self.seen[done.round] = self.mesh.steps, self.scheduler.last_epoch
        return done

    def take(self, steps=1):
        for _ in zip(range(steps), self.mesh.until(FOR_EVER)):
            self.step()


class Counting(MeshTest):
    def found(self, **options):
        """Two founders that have taken five steps."""

        def enter(name):
            trainer = Trainer(self, name, replicas_min=2, **options)
            trainer.take(5)
            return trainer

        return in_threads(enter, "first", "late")

    def assert_in_step(self, first, late):
        rounds = first.seen.keys() & late.seen.keys()
        self.assertGreater(len(rounds), 2)
        for round in rounds:
            self.assertEqual(late.seen[round], first.seen[round])

    def assert_go_on_in_step(self, first, late):
        with self.meanwhile(first.take), late.mesh:
            self.repeat(late.take, until=lambda _: len(set(first.seen) & set(late.seen)) >= 30)
        self.assert_in_step(first, late)

    def join_across_consensuses(self, **options):
        """The first replica has a consensus of its own after each step, until the other one is in."""
        first = Trainer(self, "first", **options)

        def go_on():
            first.take()
            if first.mesh.replicas() == 1:
                first.mesh.consensus(timeout=0.2)

        with self.meanwhile(go_on):
            late = Trainer(self, "late", **options)
            with late.mesh:
                while sum(round in first.seen for round in list(late.seen)[-50:]) < 50:
                    late.take()
        self.assert_in_step(first, late)

    def test_a_consensus_during_the_join_is_no_step(self):
        self.join_across_consensuses()

    def test_a_consensus_between_the_join_and_the_first_round_is_no_step(self):
        self.join_across_consensuses(local_steps=5, local_steps_from=0)

    def test_a_restarted_trainer_does_not_wait_for_the_checkpoints_that_it_missed(self):
        def checkpoints(trainer):
            for stop in (5, 10):
                for _ in trainer.mesh.until(stop):
                    trainer.step()
                yield trainer.mesh.consensus()

        first = Trainer(self, "first")
        self.assertEqual(list(checkpoints(first)), [True, True])
        with self.meanwhile(first.take), self.assertLogs("weightmesh") as logged:
            late = Trainer(self, "late")
            with late.mesh:
                self.assertEqual(list(checkpoints(late)), [False, False])
                late.take(10)
        self.assert_in_step(first, late)
        self.assertIn("that of step 10 already", str(logged.output))

    def test_a_joiner_takes_part_in_the_consensus_that_is_going_on(self):
        def work():
            nonlocal agreed
            with mock.patch.object(first.mesh._replica, "agree", agree_when_both_are_there):
                agreed = first.mesh.consensus()

        def agree_when_both_are_there(progress, *arguments):
            while first.mesh.replicas() < 2 or not has_joined.is_set():
                first.mesh._replica.exchange(progress)
            return Replica.agree(first.mesh._replica, progress, *arguments)

        first, agreed, has_joined = Trainer(self, "first"), False, threading.Event()
        first.take(10)
        thread = threading.Thread(target=work, daemon=True)
        thread.start()
        late = Trainer(self, "late")
        has_joined.set()
        self.assertIsNone(next(late.mesh.until(10), None))
        self.assertTrue(late.mesh.consensus())
        thread.join()
        self.assertEqual((agreed, late.mesh.steps, late.scheduler.last_epoch), (True, 10, 10))

    def test_the_others_train_during_a_consensus_that_fails(self):
        first = Trainer(self, "first")
        with self.meanwhile(first.take):
            late = Trainer(self, "late")
            with late.mesh:
                for _ in late.mesh.until(late.mesh.steps + 5):
                    late.step()
                self.assertFalse(late.mesh.consensus(timeout=0.2))
                late.take(10)
        self.assert_in_step(first, late)

    def pause(self, steps, then):
        """One replica stands still for so many steps, so the other one's rounds must time out."""
        began = time.monotonic()
        first, late = self.found(round_deadline_ms=100)
        round_seconds_max = (time.monotonic() - began) / 2  # of their median
        first.take(steps)
        first.seen.clear()
        then(first, late, round_seconds_max)
        self.assert_go_on_in_step(first, late)

    def test_a_replica_that_paused_skips_the_steps_of_the_others(self):
        self.pause(8, lambda first, late, _: late.take(3))

    def test_a_replica_that_comes_back_in_a_consensus_gets_the_step(self):
        def then(first, late, round_seconds_max):
            # The daemon cuts off a replica that has stood still for a second and for 16 rounds.
            time.sleep(max(1.5, 16 * round_seconds_max))
            with self.meanwhile(first.take):
                late.mesh.consensus(timeout=0.2)
            self.assertGreaterEqual(late.mesh.steps, 5 + 20)

        self.pause(20, then)

    def test_a_joiner_begins_in_the_middle_of_a_long_round(self):
        # A join beside a replica that stands still ends only after two deadlines.
        options = dict(local_steps=10, local_steps_from=0, round_deadline_ms=300)
        with mock.patch("weightmesh._mesh.training._SHARE_SECONDS", 0):
            first = Trainer(self, "first", **options)
            first.take(13)
            late = Trainer(self, "late", **options)
        self.assertEqual((late.mesh.steps, late.scheduler.last_epoch), (13, 13))
        self.assert_go_on_in_step(first, late)

    def test_a_scheduler_catches_up_once_it_is_known_to_count_steps(self):
        first = Trainer(self, "first", round_deadline_ms=300)
        move_step(first.mesh, 7)
        first.mesh.consensus()  # publishes weights, and the scheduler has not been watched yet
        first.mesh._replica.share(first.mesh._training.handover.blob({"id": 1, "step": 0}, False))
        late = Trainer(self, "late", round_deadline_ms=300)
        self.assertEqual(late.mesh.steps, 7)
        late.step()
        self.assertEqual(late.scheduler.last_epoch, late.mesh.steps)

    def test_a_check_prefers_a_replica_on_another_machine(self):
        other = self.start_daemon(f"--seed={self.daemon.address}")

        def enter(name):
            daemon = other if name == "far" else self.daemon
            replica = Trainer(self, name, replicas_min=3, socket_path=daemon.socket).mesh._replica
            replica.share(name.encode())
            for _ in range(2):  # meanwhile the daemon reads the blob
                replica.exchange(Result(True))
            return replica

        asks, _, _ = in_threads(enter, "asks", "near", "far")
        self.assertEqual(asks.fetch(), b"far")
        other.kill()
        self.assertEqual(asks.fetch(), b"near")

    def test_a_skip_stops_one_step_before_the_consensus_of_the_others(self):
        first, late = self.found()
        move_step(first.mesh, 10)  # as if the other replica had paused
        thread = threading.Thread(target=first.mesh.consensus, daemon=True)
        thread.start()
        has_begun = lambda blob: blob and json.loads(blob)["marks"][0]
        self.repeat(late.mesh._replica.fetch, until=has_begun)
        seen = []
        for step in late.mesh.until(15):
            seen.append(step)
            late.step()
        self.assertTrue(late.mesh.consensus())
        thread.join()
        self.assertEqual(seen, [5, 14])


if __name__ == "__main__":
    unittest.main()
