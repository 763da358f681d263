"""Tests which checkpoint a run resumes from when the machines hold files of different jobs.

A file of another job must never be lost. These tests use real files and meshes; the table of all
situations is in tests/client/entry/start_choice_test.cc.

A *job* stays the same across resumes, while each start is a *run* with its own name. A *founder* is
a replica that is there when the run begins, and a *joiner* comes later. To *start over* is to
ignore the checkpoints on request.
"""

import collections
import io
import shutil
import unittest
from unittest import mock

import numpy

from checkpoint.checkpoint_samples import FOLDER
from meshes import MeshTest, Scheduler, in_threads, move_step

# How a replica begins, right after it has entered its run.
Began = collections.namedtuple("Began", "step weight scheduler_count data_position")


class Loader:
    def __init__(self):
        self.position = 0

    def state_dict(self):
        return {"seed": 1, "position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class JobTest(MeshTest):
    """Each step adds `gain` to all weights. Each replica has the file of its name."""

    def setUp(self):
        super().setUp()
        self.folder, self.runs = self.new_folder(), 0

    def new_run(self):
        self.runs += 1
        return f"run{self.runs}"

    def enter(self, name, width=100, file=None, **options):
        weights = {"w": numpy.zeros(width, numpy.float32)}
        state = {"schedule": Scheduler(), "loader": Loader()}
        if "resume" not in options:
            options["checkpoint"] = self.folder / (file or name)
        return self.mesh(weights, name, state=state, **options), weights["w"], state

    def job(self, names, stop=0, gain=1, only=None, **options):
        """Runs one replica for each name, up to the step `stop`.

        `only` has more options for some names.

        Each letter of `names` is one name. Returns a Began for each.
        """
        options = {"run_id": self.new_run(), "replicas_min": len(names), **options}

        def work(name):
            mesh, weights, state = self.enter(name, **options, **(only or {}).get(name, {}))
            with mesh:
                schedule, loader = state.values()
                began = Began(mesh.steps, float(weights[0]), schedule.last_epoch, loader.position)
                for _ in mesh.until(stop) if stop else ():
                    weights += gain
                    loader.position += 1
                    schedule.step()
                    mesh.step()
            return began

        return in_threads(work, *names)

    def files(self):
        """Each file's first weight. A file that was moved aside is named as "c.RUN-step-50"."""

        def weight(path):
            try:
                return float(numpy.load(io.BytesIO(path.read_bytes()))["model.w"][0])
            except Exception:
                return "damaged"

        return {x.name: weight(x) for x in self.folder.iterdir() if not x.name.startswith(".")}

    def damage(self, name):
        (self.folder / name).write_bytes((self.folder / name).read_bytes()[:-30])


class Founders(JobTest):
    def test_the_job_goes_on_beside_an_older_experiment_whose_file_is_kept(self):
        for options, step in ({}, 50), ({"local_steps": "auto"}, 50), ({}, 20), ({}, 5):
            with self.subTest(options=options, step=step):
                self.folder, self.runs = self.new_folder(), 10 * self.runs
                self.job("c", step, gain=-1, **options)
                aside = f"c.run{self.runs}-step-{step}"
                self.job("ab", 20, **options)
                weight = self.files()["a"]
                with self.assertLogs("weightmesh") as log:
                    began = self.job("abc", 30, **options)
                self.assertEqual(began, [(20, weight, 20, 20)] * 2 + [(20, weight, 20, 0)])
                files = self.files()
                self.assertEqual((len(files), files["c"]), (4, files["a"]))
                self.assertLess(files[aside], 0)
                self.assertIn(f"It is kept as {self.folder / aside}", "".join(log.output))

    def test_a_machine_that_has_missed_two_resumes_is_still_of_the_job(self):
        for names, stop in ("ab", 10), ("a", 20), ("a", 30):
            self.job(names, stop)
        self.assertEqual([began[:3] for began in self.job("ab", 40)], [(30, 30, 30)] * 2)
        self.assertEqual(self.files(), {"a": 40, "b": 40})

    def test_in_doubt_nothing_starts_and_nothing_changes(self):
        self.job("b", 50, gain=-1)
        self.job("a", 20)

        def refusal(name):
            with self.assertRaisesRegex(ValueError, "unclear which to resume") as caught:
                self.enter(name, run_id="both", replicas_min=2)
            return str(caught.exception)

        for text in in_threads(refusal, "a", "b"):
            for part in f"{self.folder}/a has step 20", f"{self.folder}/b has step 50", "-over":
                self.assertIn(part, text)
        self.assertEqual(self.files(), {"a": 20, "b": -50})

    def test_steps_taken_together_go_before_more_that_were_taken_alone(self):
        self.job("ab", 10)
        daemon, self.daemon = self.daemon, self.start_daemon()
        mesh, weights, _ = self.enter("b", run_id="cut off")
        with mesh:
            mesh.step()
            self.daemon.kill()
            for _ in mesh.until(60):
                weights -= 1
                mesh.step()
        self.daemon = daemon
        self.job("a", 40)
        self.assertEqual([began[:2] for began in self.job("ab", 45)], [(40, 40)] * 2)
        self.assertEqual(self.files(), {"a": 45, "b": 45, "b.cut%20off-step-60": -39})

    def test_unusable_files_end_nobody_and_are_kept(self):
        self.job("c", 50, gain=-1, width=7)
        self.job("abd", 20)
        self.damage("a")
        real_open, kept_at = open, self.folder / "d.unusable"

        def guarded(path, *arguments, **more):
            if str(path) == str(self.folder / "d") and not kept_at.exists():
                raise PermissionError(13, "Permission denied", str(path))
            return real_open(path, *arguments, **more)

        with mock.patch("builtins.open", guarded), self.assertLogs("weightmesh") as log:
            self.assertEqual([began[:3] for began in self.job("abcd", 30)], [(20, 20, 20)] * 4)
        kept = {"a.unusable": "damaged", "c.run1-step-50": -50, "d.unusable": 20}
        self.assertEqual(self.files(), {**dict.fromkeys("abcd", 30), **kept})
        for cause in "its end is missing", "is of another model", "Permission denied":
            self.assertIn(cause, "".join(log.output))

    def test_a_job_whose_only_file_is_damaged_does_not_begin_anew(self):
        self.job("a", 20)
        self.damage("a")
        for names in "a", "ab":
            with self.assertRaisesRegex(ValueError, "a is damaged.*nothing has started"):
                self.job(names, file="a")
        self.assertEqual(self.files(), {"a": "damaged"})

    def test_a_new_job_begins_beside_one_file_of_another_model(self):
        self.job("c", 50, gain=-1, width=7)
        self.assertEqual(self.job("abc", 5), [(0, 0, 0, 0)] * 3)
        self.assertEqual(self.files(), {**dict.fromkeys("abc", 5), "c.run1-step-50": -50})

    def test_files_of_old_releases_name_their_job_by_its_run(self):
        for name in "ab":
            shutil.copy(FOLDER / "format_1.npz", self.folder / name)
        shapes = {"0.weight": (2, 2), "0.bias": 2}

        def work(name):
            weights = {key: numpy.zeros(shape, "f") for key, shape in shapes.items()}
            with self.mesh(weights, name, checkpoint=self.folder / name, replicas_min=2) as mesh:
                return [(step, mesh.step())[0] for step in mesh.until(9)], weights["0.bias"][0]

        with self.assertNoLogs("weightmesh", "WARNING"):
            self.assertEqual(in_threads(work, "a", "b"), [([7, 8], 7)] * 2)
        self.assertEqual(sorted(self.files()), ["a", "b"])


class Joiners(JobTest):
    def join(self, run, name, **options):
        """Returns the joiner's weight, once both have one model."""

        def work(is_joiner):
            mesh, weights = run, [0]
            if is_joiner:
                mesh, weights, _ = self.enter(name, run_id=run.run_id, **options)
            with mesh:
                self.repeat(mesh.step, until=lambda done: done.arrived)
            return float(weights[0])

        return in_threads(work, False, True)[1]

    def far(self, name, gain, run_id="far"):
        """Takes the file to a step that no test reaches by training."""
        mesh, weights, _ = self.enter(name, run_id=run_id)
        with mesh:
            weights += gain
            move_step(mesh, 10**9)
            mesh.step()

    def test_the_best_file_of_the_job_wins_although_it_comes_late(self):
        self.job("ab", 10)
        self.far("b", gain=5)
        run, weights, _ = self.enter("a", run_id="again")
        self.assertEqual((self.join(run, "b"), weights[0]), (15, 15))
        self.assertEqual(self.files(), {"a": 15, "b": 15})

    def test_a_job_that_was_resumed_keeps_its_model_although_the_run_has_an_old_name(self):
        self.far("b", gain=-1, run_id="same")
        self.job("a", 10, run_id="same")
        run, _, _ = self.enter("a", run_id="same")
        self.assertEqual(self.join(run, "b"), 10)
        self.assertEqual(self.files(), {"a": 10, "b": 10, f"b.same-step-{10**9 + 1}": -1})

    def test_a_run_that_was_begun_again_without_a_file_takes_the_job_of_its_name(self):
        self.far("b", gain=5, run_id="same")
        run, weights, _ = self.enter("a", run_id="same")
        self.assertEqual((self.join(run, "b"), weights[0]), (5, 5))
        self.assertEqual([began.weight for began in self.job("ab")], [5, 5])

    def test_a_file_from_before_the_job_has_started_over_yields_and_is_kept(self):
        self.far("b", gain=-1, run_id="same")
        run, weights, _ = self.enter("a", run_id="same", start_over="anew")
        self.assertEqual((self.join(run, "b"), weights[0]), (0, 0))
        self.assertEqual(self.files(), {"a": 0, "b": 0, f"b.same-step-{10**9 + 1}": -1})

    def test_a_joiner_does_not_start_over(self):
        self.job("a", 10)
        run, _, _ = self.enter("a", run_id="under way")
        with self.assertLogs("weightmesh") as log:
            self.assertEqual(self.join(run, "b", start_over="late"), 10)
        self.assertIn("instead of starting over", "".join(log.output))
        restarted = self.job("ab", only={"b": {"start_over": "late"}})
        self.assertEqual([began.weight for began in restarted], [10, 10])


class StartingOver(JobTest):
    def test_one_replica_starts_all_over_once_for_each_name(self):
        for options in {}, {"file": "shared"}, {"local_steps": "auto"}:
            with self.subTest(options):
                self.folder, options = self.new_folder(), {**options, "run_id": self.new_run()}
                self.job("abc", 20, gain=-1, **options)
                old = {f"{k}.{options['run_id']}-step-20": x for k, x in self.files().items()}
                only = {"b": {"start_over": "second"}}
                self.assertEqual(self.job("abc", 5, only=only, **options), [(0, 0, 0, 0)] * 3)
                self.assertEqual({k: x for k, x in self.files().items() if "." in k}, old)
                self.assertEqual({x.step for x in self.job("abc", only=only, **options)}, {5})
                self.assertEqual({x.step for x in self.job("abc", start_over="3", **options)}, {0})

    def test_it_does_not_repeat_although_the_asking_replica_has_lost_its_file(self):
        only = {"a": {"start_over": "second"}}
        self.job("ab", 5, only=only)
        (self.folder / "a").unlink()
        self.assertEqual([began[:3] for began in self.job("ab", only=only)], [(5, 5, 5)] * 2)

    def test_it_begins_with_the_file_of_resume(self):
        self.job("x", 3, gain=10)
        for name, options, step in ("a", {}, 3), ("a", {}, 9), ("a", {"start_over": "2"}, 3):
            only = {k: {"resume": self.folder / "x", "checkpoint": self.folder / k} for k in "ab"}
            only[name].update(options)
            self.assertEqual({began.step for began in self.job("ab", 9, only=only)}, {step})
        self.assertEqual(sorted(self.files().values()), [30, 36, 36, 36, 36])

    def test_it_needs_a_name(self):
        self.assertRaisesRegex(TypeError, "once for each name", self.enter, "a", start_over=True)


class Writes(JobTest):
    def test_save_keeps_whatever_is_not_of_its_job(self):
        self.job("a", 20)
        (self.folder / "notes").write_text("not a checkpoint")
        (self.folder / "empty").touch()
        with self.enter("b", resume=None)[0] as mesh:
            for name in ("a", "notes", "empty") * 2:
                mesh.save(self.folder / name)
        kept = {"a.run1-step-20": 20, "notes.unusable": "damaged"}
        self.assertEqual(self.files(), {"a": 0, "notes": 0, "empty": 0, **kept})

    def test_two_jobs_on_one_path_lose_no_model_and_do_not_fill_the_disk(self):
        jobs = in_threads(lambda x: self.enter(x, file="f", run_id=x, checkpoint_every=0), "x", "y")
        for _ in range(4):
            for gain, (mesh, weights, _) in zip((1, -1), jobs):
                weights += gain
                mesh.step()
                mesh._checkpointer.file.wait()
        for mesh, _, _ in jobs:
            mesh.leave()
        self.assertEqual(self.files(), {"f": -4, "f.x-step-4": 4, "f.y-step-3": -3})

    def test_a_finished_job_writes_nothing(self):
        self.job("ab", 20)
        before = {path: path.stat().st_mtime_ns for path in self.folder.glob("?")}
        with self.assertNoLogs("weightmesh", "WARNING"):
            self.job("ab", 20)
        self.assertEqual({path: path.stat().st_mtime_ns for path in self.folder.glob("?")}, before)


if __name__ == "__main__":
    unittest.main()
