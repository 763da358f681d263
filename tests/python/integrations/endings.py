"""Test cases that the Lightning and transformers callbacks share.

They check that a Trainer saves at an operator's stop or a signal, and that the same script then
resumes.

Endings is a mixin for both frameworks' test classes. Most cases train for nine steps on a
ScriptedMesh, a fake Mesh, and interrupt step 5. The exit code is 80 after a stop, and 143 after
SIGTERM. A *quantized* checkpoint comes from a joiner that has only an 8-bit copy of the model yet.
"""

import contextlib
import os
import re
import signal
import time
import types
from unittest import mock

from integrations.frameworks import LeadingLatecomer, ScriptedMesh

from weightmesh._lifecycle import interrupt
from weightmesh._native.replica import Replica, Request
from weightmesh.integrations import _resume_marker

NINE = {"max_steps": 9}


@contextlib.contextmanager
def ending_in(kind):
    """Expects the block to raise `kind`, or nothing for None. Yields a holder of the `error`."""
    end = types.SimpleNamespace(error=None)
    kinds = kind or ()
    try:
        yield end
    except kinds as error:
        end.error = error
    assert (end.error is None) == (kind is None), f"the training has not raised {kind}"


class Endings:
    """A mixin for a framework's test class.

    That class supplies `scripted`, `fit`, `before_step`, `in_evaluation`, `rate_in` and CTRL_C.
    """

    def start_anew(self, settings=NINE, mesh=None, **more):
        """Trains as a new process would: with the default signal handlers, and no earlier state."""
        _resume_marker._finished.clear()
        usual = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL}
        for number, handler in usual.items():
            self.addCleanup(signal.signal, number, signal.signal(number, handler))
        return self.scripted(mesh or ScriptedMesh(), settings, **more)

    def cut_short(self, number, ends=SystemExit, **more):
        """Trains, and raises the signal `number` in step 5. No average may follow it."""
        mesh, sender = ScriptedMesh(), self.before_step(5, lambda: signal.raise_signal(number))
        with self.assertLogs("weightmesh", "WARNING"):
            found = self.start_anew(mesh=mesh, callbacks=[sender], ends=ends, **more)
        self.assertEqual(mesh.agreed, [])
        return found

    def assert_goes_on(self, folder, step, **more):
        """Asserts that a new start resumes after `step`, finishes, and leaves no resume marker."""
        found = self.start_anew(folder=folder, **more)
        self.assertEqual(list(found.steps), list(range(step + 1, 10)))
        self.assertEqual(list(folder.glob(".weightmesh-stopped*")), [])
        return found

    def test_the_same_script_goes_on_after_a_stop_and_starts_anew_after_the_end(self):
        mesh = ScriptedMesh(requests={5: Request(1, stops=True)})
        with self.assertLogs("weightmesh", "WARNING"):
            stopped = self.start_anew(mesh=mesh, ends=SystemExit)
        self.assertEqual(stopped.error.code, 80)
        resumed = self.assert_goes_on(stopped.folder, 5)
        self.assertEqual(resumed.steps[9], self.assert_goes_on(stopped.folder, 0).steps[9])

    def test_a_model_that_lacks_the_training_of_replicas_that_have_left_is_saved_and_refused(self):
        mesh = ScriptedMesh()
        mesh._lacks_training = True
        self.enterContext(contextlib.chdir(self.new_folder()))  # Lightning's default_root_dir
        found = self.start_anew(mesh=mesh, ends=RuntimeError)
        saved = re.search("which is in (.*), is not the job's final one", str(found.error))[1]
        self.assertTrue(os.path.exists(saved))
        self.assertTrue(mesh.has_left)

    def test_the_same_script_goes_on_after_a_signal(self):
        found = self.cut_short(signal.SIGTERM)
        self.assertEqual(found.error.code, 143)
        self.assertEqual(signal.getsignal(signal.SIGTERM), signal.SIG_DFL)
        self.assert_goes_on(found.folder, 5)
        self.assert_goes_on(self.cut_short(signal.SIGINT, self.CTRL_C).folder, 5)

    def preempted(self, step, run, is_quantized):
        """Trains until SIGTERM in `step`, and returns the checkpoint. Call it in a fork."""
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        sender = self.before_step(step, lambda: signal.raise_signal(signal.SIGTERM))
        options = {"run_id": run, "replicas_min": 1}
        with mock.patch.object(Replica, "is_quantized", return_value=is_quantized):
            found = self.fit({"max_steps": step + 2}, 0, options, [sender], ends=SystemExit)
        return max(found.folder.glob("[!.]*"), key=lambda each: each.stat().st_mtime_ns)

    def test_a_quantized_joiner_with_most_of_the_training_brings_its_true_step(self):
        (path,) = self.run_replicas(lambda _: self.preempted(98, self.id(), True), 1)
        latecomer, more = LeadingLatecomer(after=3), ({}, {}, {"resume": path})
        found = self.run_replicas(
            lambda k: self.fit({"max_steps": 130}, k, latecomer=latecomer, **more[k]), 3
        )
        self.assertGreater(min(found[2].steps), 98)
        self.assert_one_model([each.weights for each in found])

    def assert_resumes(self, run, paths, step):
        """Each replica of a new run brings one checkpoint, and all must go on after `step`."""
        options = {"run_id": run, "replicas_min": len(paths)}
        found = self.run_replicas(
            lambda k: self.fit({"max_steps": 14}, k, options, resume=paths[k]), len(paths)
        )
        self.assertEqual(list(found[0].steps), list(range(step + 1, 15)))
        self.assertEqual(found[0].steps, found[-1].steps)
        self.assert_one_model([each.weights for each in found])

    def checkpoints(self, *steps):
        """Returns a checkpoint for each step. Only the first is quantized."""
        return self.run_replicas(lambda k: self.preempted(steps[k], f"{k}", k == 0), len(steps))

    def test_a_quantized_checkpoint_wins_a_resume_with_most_of_the_training(self):
        quantized, half, early = self.checkpoints(12, 6, 2)
        self.assert_resumes("tie", (quantized, half), 12)  # in a tie the first name wins
        self.assert_resumes("ahead", (early, quantized), 12)
        self.assert_resumes("alone", (quantized,), 12)

    def test_a_quantized_checkpoint_otherwise_goes_back_to_an_exact_one(self):
        quantized, late, half = self.checkpoints(12, 9, 6)
        self.assert_resumes("close", (quantized, late), 9)
        self.assert_resumes("tie", (half, quantized), 6)

    def test_ctrl_c_in_a_step_that_hangs_saves_the_steps_before(self):
        hang = self.before_step(5, lambda: signal.raise_signal(signal.SIGINT) or time.sleep(600))
        with mock.patch.multiple(interrupt, _DELAY_SECONDS_MIN=0, _DELAY_STEPS=0):
            found = self.start_anew(callbacks=[hang], ends=self.CTRL_C)
        self.assert_goes_on(found.folder, 4)

    def test_sigterm_ends_an_evaluation(self):
        settings, hook = self.in_evaluation(5, lambda: signal.raise_signal(signal.SIGTERM))
        found = self.start_anew({**NINE, **settings}, callbacks=[hook], ends=SystemExit)
        self.assertEqual(found.error.code, 143)
        self.assert_goes_on(found.folder, 5, settings={**NINE, **settings})

    def test_an_edited_learning_rate_takes_effect(self):
        found = self.assert_goes_on(self.cut_short(signal.SIGTERM).folder, 5, rate=0.01)
        self.assertAlmostEqual(self.rate_in(found, 7), self.rate_in(self.start_anew(rate=0.01), 7))

    def test_a_request_to_start_over_holds_once_and_keeps_the_old_checkpoint(self):
        folder, options = self.cut_short(signal.SIGTERM).folder, {"start_over": "again"}
        (old,) = folder.glob("[!.]*")
        again = self.cut_short(signal.SIGTERM, folder=folder, options=options, resume=old)
        self.assertEqual(list(again.steps)[:4], [1, 2, 3, 4])
        self.assertEqual(len(list(folder.glob(f"before-*/{old.name}"))), 1)
        self.assert_goes_on(folder, 5, options=options)

    def test_another_training_in_the_same_folder_does_not_take_the_checkpoint(self):
        folder = self.cut_short(signal.SIGTERM, options={"run_id": "stopped"}).folder
        self.assertEqual(len(self.start_anew({"max_steps": 2}, folder=folder).steps), 2)
        self.assert_goes_on(folder, 5, options={"run_id": "stopped"})
