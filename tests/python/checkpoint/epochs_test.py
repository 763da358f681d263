"""Tests that a replica which resumes or joins repeats nothing that its run has already done.

It must not train a finished epoch, step a scheduler twice, overwrite an earlier epoch's file, or
read a peer's batches.

A *stop* is the step given to `mesh.until`. It is *past* if the run is already beyond it. The
replicas run in this process, with a real daemon and a fake clock.
"""

import unittest

from checkpoint.saver_test import CheckpointTest, new_model, stored
from meshes import Scheduler

from weightmesh._state.parts import State


class Epochs(CheckpointTest):
    def run_epochs(self, count, fails_after=None):
        """Trains `count` epochs of 4 steps. Returns each epoch with its scheduler's count."""
        schedule, seen = Scheduler(), []
        with self.start(state={"s": schedule}) as mesh:
            for epoch, steps in mesh.epochs(count, 4):
                seen.append((epoch, schedule.last_epoch))
                for _ in steps:
                    self.learn(mesh, seconds=20)
                    # A real write takes less than those 20 fake seconds.
                    mesh._checkpointer.writes.wait()
                if epoch == fails_after:
                    raise KeyError
                schedule.step()
        return seen

    def test_only_the_remaining_epochs_come(self):
        with self.assertNoLogs("weightmesh", "WARNING"):
            self.assertEqual(self.run_epochs(2), [(0, 0), (1, 1)])
            self.assertEqual(self.run_epochs(2), [])
            self.assertEqual(self.run_epochs(3), [(2, 2)])
        self.assertEqual(stored(self.path), (12, 12))

    def test_a_death_in_the_evaluation_costs_neither_the_epoch_nor_the_schedulers_move(self):
        self.assertRaises(KeyError, self.run_epochs, 4, fails_after=1)
        self.assertEqual(self.run_epochs(4), [(2, 2), (3, 3)])

    def test_state_that_changes_at_an_epochs_end_is_written_again(self):
        best = Part(loss=9)
        with self.start(state={"best": best}) as mesh:
            for _, steps in mesh.epochs(2, 1):
                for _ in steps:
                    self.learn(mesh, seconds=60)
                best.state = {"loss": 1}
                break
        with self.start(state={"best": best}):
            self.assertEqual(best.state, {"loss": 1})

    def test_the_end_is_written_if_the_data_ends_each_epoch(self):
        with self.start() as mesh:
            for _, steps in mesh.epochs(2, 3):
                for _ in zip("abc", steps):
                    self.learn(mesh)
            self.assertEqual(stored(self.path), (6, 6))

    def test_a_peers_scheduler_comes_to_the_runs_epoch(self):
        donor = State({"s": Scheduler()})
        donor.epochs.begin_epoch(0)
        for _ in range(3):
            donor.watch()
        for moves, epoch in (0, 1), (1, 0):  # an old state; the script ends an epoch that is over
            state = State({"s": (schedule := Scheduler())})
            state.load(donor.dump(in_step=False), large={}, steps_since=2, in_step=False)
            schedule.last_epoch += moves
            state.epochs.begin_epoch(epoch)
            self.assertEqual(schedule.last_epoch, epoch)


class PastStops(CheckpointTest):
    def run_stops(self, last, name, resume="none", saves_first=False):
        """Returns the scheduler's count in the last step."""
        schedule = Scheduler()
        with self.start(checkpoint=None, resume=self.folder / resume, state={"s": schedule}) as m:
            for stop in range(4, last + 1, 4):
                for _ in m.until(stop):
                    self.learn(m)
                    count = schedule.last_epoch
                if not saves_first:
                    schedule.last_epoch += 1
                m.save(self.folder / name.format(stop))
                if saves_first:
                    schedule.last_epoch += 1
        return count

    def test_the_file_of_a_past_stop_stays_and_a_missing_one_is_named(self):
        self.run_stops(12, "{}")
        (self.folder / "4").unlink()
        with self.assertLogs("weightmesh", "WARNING") as logs:
            self.run_stops(16, "{}", resume="12")
        self.assertEqual([stored(self.folder / x)[0] for x in ("8", "12", "16")], [8, 12, 16])
        self.assertIn("the loop up to step 4 was over", str(logs.output))

    def test_a_scheduler_is_named_and_set_back(self):
        for epochs, saves_first in (1, False), (3, False), (3, True):
            name = f"{epochs}{saves_first}"
            self.run_stops(4 * epochs, name, name, saves_first)
            with self.assertLogs("weightmesh", "WARNING") as logs:
                self.assertEqual(self.run_stops(4 * epochs + 4, name, name, saves_first), epochs)
            self.assertEqual(["state['s']" in line for line in logs.output], [True])
            self.assertEqual(stored(self.folder / name)[0], 4 * epochs + 4)

    def test_a_script_that_steps_beyond_its_stop_saves(self):
        with self.start(checkpoint=None) as mesh:
            for _ in mesh.until(1):
                self.learn(mesh)
                mesh.save(self.path)
                self.learn(mesh)
            mesh.save(self.path)
        self.assertEqual(stored(self.path), (2, 2))


class Part:
    def __init__(self, **state):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class Readers(CheckpointTest):
    def test_a_joiner_keeps_a_loader_that_has_a_seed(self):
        own = Part(seed=0, position=0)
        dump = State({"loader": Part(seed=5, position=9)}).dump(in_step=False)
        with self.assertNoLogs("weightmesh", "WARNING"):
            State({"loader": own}).load(dump, large={}, steps_since=0, in_step=False)
        self.assertEqual(own.state, {"seed": 0, "position": 0})

    def test_a_mere_position_and_a_seed_among_other_state_travel_with_a_warning(self):
        for name, key in ("loader", "position"), ("progress", "seed"):
            own, dump = Part(**{key: 0}), State({name: Part(**{key: 9})}).dump(in_step=False)
            with self.assertLogs("weightmesh", "WARNING") as logs:
                State({name: own}).load(dump, large={}, steps_since=0, in_step=False)
            self.assertEqual(own.state, {key: 9})
            self.assertIn("same batches", logs.output[0])

    def test_one_replica_goes_on_with_the_loader_of_a_shared_file(self):
        def enter(name, run, seed=0):
            options = {"run_id": run, "resume": self.path, "state": {"loader": Part(seed=seed)}}
            mesh = self.enterContext(self.mesh(new_model(), name, **options))
            return mesh, options["state"]["loader"].state["seed"]

        (first, _), (writer, _) = enter("a", "x", 1), enter("b", "y", 2)
        writer.step()
        writer.save(self.path)
        first.leave()
        with self.meanwhile(writer.step):
            joiner, seed = enter("c", "y")
            joiner.leave()
        self.assertEqual(seed, 0)
        self.assertEqual([enter("d", run)[1] for run in ("v", "w")], [2, 0])


if __name__ == "__main__":
    unittest.main()
