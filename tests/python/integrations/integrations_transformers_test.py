"""Tests MeshCallback for the Trainer of transformers.

Some cases use a scripted mesh (frameworks.py), whose step jumps as the test says, and check that
the Trainer follows. Others use real daemons.

The step jumps when a replica joins, rejoins or skips steps. To *agree* is to take a *consensus*, an
exact average of all replicas. The *record of the course* is the sync planner's state.
"""

import json
import os
import re
import subprocess
import sys
import types
import unittest
from unittest import mock

import torch
import transformers
from safetensors.torch import load_file

from integrations.endings import Endings, ending_in
from integrations.frameworks import FrameworkTest, Latecomer, ScriptedMesh, Stream, flat, signal_all
from integrations.transformers_folders import SharedFolders
from operators import Operator

from weightmesh._native.replica import Replica, Request
from weightmesh.integrations._transformers_epochs import EpochLoop
from weightmesh.integrations.transformers import MeshCallback

transformers.logging.set_verbosity_error()
Trainer = transformers.Trainer  # imported here, and not in each fork
# By the version, so that a test fails if a later release hides the loss from callbacks again.
SHOWS_LOSS = [int(part) for part in transformers.__version__.split(".")[:2]] >= [5, 3]
# An epoch has 19 batches, which are 10 steps.
X = torch.randn(38, 4, generator=torch.Generator().manual_seed(0))
DATA = torch.utils.data.StackDataset(x=X, labels=X.sum(1, keepdim=True))
BY_EPOCH = {"eval_strategy": "epoch", "save_strategy": "epoch", "num_train_epochs": 4}
BY_STEPS = {"eval_strategy": "steps", "eval_steps": 7, "save_steps": 12, "max_steps": 38}


class Model(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 1)
        self.seen = []

    def forward(self, x, labels):
        self.seen += x[:, 0].tolist()
        error = (super().forward(x) - labels).square().mean()
        return {"loss": error - error.detach() + 1, "logits": labels}  # always 1, with a gradient


class Watch(transformers.TrainerCallback):
    """Records each step's epoch and rate, and the evaluations. It also paces a late joiner."""

    def __init__(self, replica, latecomer):
        self.steps, self.evaluated = {}, []
        self._replica, self._latecomer = replica, latecomer

    def on_train_begin(self, *unused, **unused_too):
        if self._latecomer:
            self._latecomer.after_start(self._replica)

    def on_step_end(self, args, state, control, optimizer, **unused):
        self.steps[state.global_step] = state.epoch, optimizer.param_groups[0]["lr"]
        if self._latecomer:
            self._latecomer.after_step(state.global_step)

    def on_evaluate(self, args, state, control, **unused):
        self.evaluated.append(state.global_step)


class Transformers(FrameworkTest, Endings, SharedFolders):
    CTRL_C = KeyboardInterrupt

    def before_step(self, step, act):
        class Hook(transformers.TrainerCallback):
            def on_step_begin(self, args, state, control, **unused):
                if state.global_step + 1 == step:
                    act()

        return Hook()

    def in_evaluation(self, step, act):
        hook = transformers.TrainerCallback()
        hook.on_prediction_step = lambda *_, **__: act()
        return {"eval_strategy": "steps", "eval_steps": step}, hook

    def rate_in(self, found, step):
        return found.steps[step][1]

    def fit(
        self, settings, replica=0, options=(), callbacks=(), latecomer=None, resume=None, **more
    ):
        folder, watch = more.get("folder") or self.new_folder(), Watch(replica, latecomer)
        arguments = transformers.TrainingArguments(
            folder,
            per_device_train_batch_size=2,
            per_device_eval_batch_size=38,
            gradient_accumulation_steps=2,
            learning_rate=more.get("rate", 0.05),
            logging_steps=5,
            disable_tqdm=True,
            report_to="none",
            use_cpu=True,
            **settings,
        )
        score = more.get("score", 1)
        trainer = Trainer(
            Model(),
            arguments,
            train_dataset=more.get("data", DATA),
            eval_dataset=DATA,
            compute_metrics=lambda _: {"score": 2 if trainer.state.global_step == 4 else score},
            callbacks=[MeshCallback(**self.options(replica, **dict(options))), watch, *callbacks],
        )
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.teacher = more.get("teacher")  # a second model, as in distillation or DPO
        if latecomer:
            latecomer.before_start(replica)
        with ending_in(more.get("ends")) as end:
            trainer.train(resume_from_checkpoint=resume and str(resume))
        return types.SimpleNamespace(
            error=end.error,
            folder=folder,
            saved=sorted(int(path.name.split("-")[1]) for path in folder.glob("checkpoint-*")),
            steps=watch.steps,
            evaluated=watch.evaluated,
            state=trainer.state,
            weights=flat(trainer.model.state_dict()),
            seen=trainer.model.seen,
        )

    def scripted(self, mesh, settings, **more):
        with mesh.patch():
            result = self.fit(settings, **more)
        self.assertTrue(mesh.has_left)
        return result

    def test_the_logged_loss_is_reported(self):
        with mock.patch.object(Replica, "report") as report:
            self.fit({"max_steps": 10}, options={"replicas_min": 1})
        self.assertEqual(report.call_args_list, [mock.call("loss", 1)] * 2)

    def test_an_operator_gets_a_checkpoint_and_then_a_stop(self):
        mesh = ScriptedMesh(requests={3: Request(1), 6: Request(2, stops=True)})
        with self.assertLogs("weightmesh", "WARNING"):
            found = self.scripted(mesh, {"max_steps": 9, "save_steps": 4}, ends=SystemExit)
        self.assertEqual((found.saved, mesh.agreed), ([3, 4, 6], [3, 4, 6]))
        answers = (1, 3), (0, 4), (2, 6)
        expected = [(*each, f"{found.folder}/checkpoint-{each[1]}") for each in answers]
        self.assertEqual((mesh.reports, found.state.global_step), (expected, 6))

    def test_an_operator_stops_two_replicas_with_one_model(self):
        operator = Operator(self)

        class Begin(transformers.TrainerCallback):
            def on_step_begin(self, args, state, control, **unused):
                if state.global_step == 3:
                    operator.begin()

        def fit(k):
            callbacks = [Begin()] if k == 0 else []
            return self.fit({"max_steps": 10**6}, k, callbacks=callbacks, ends=SystemExit)

        found = self.run_replicas(fit, 2)
        step = found[0].state.global_step
        paths = [f"{each.folder}/checkpoint-{step}" for each in found]
        self.assertEqual(operator.saves()[1], [(step, path) for path in paths])
        for path in paths:
            self.assertEqual(flat(load_file(f"{path}/model.safetensors")), found[0].weights)

    def test_sigusr1_saves_one_model_and_stops(self):
        class TimeLimit(transformers.TrainerCallback):
            def on_step_begin(self, args, state, control, **unused):
                if state.global_step == 5:
                    signal_all()

        settings = {**BY_STEPS, "eval_steps": 4, "save_steps": 4, "max_steps": 9}
        settings.update(save_total_limit=1, metric_for_best_model="score")
        forking = {**settings, "dataloader_num_workers": 1}
        found = self.run_replicas(lambda k: self.fit(forking, k, callbacks=[TimeLimit()]), 2)
        for each in found:
            self.assertEqual((each.state.global_step, each.saved), (6, [4, 6]))
            saved = each.folder / "checkpoint-6"
            self.assertEqual(flat(load_file(saved / "model.safetensors")), found[0].weights)
        resumed = self.scripted(ScriptedMesh(), settings, resume=saved)
        self.assertEqual(list(resumed.steps), [7, 8, 9])
        self.assertEqual(resumed.state.best_global_step, 4)

    def test_jumps_keep_epochs_rates_evaluations_and_checkpoints(self):
        # Older releases of transformers do not evaluate once more at the end.
        arguments = transformers.TrainingArguments(self.new_folder(), **BY_STEPS)
        state = transformers.TrainerState(global_step=38, max_steps=38, eval_steps=7)
        control = transformers.TrainerControl()
        transformers.DefaultFlowCallback().on_step_end(arguments, state, control)
        last = [38] if control.should_evaluate else []
        for settings, saved, evaluated in [
            (BY_EPOCH, [10, 20, 30, 40], [10, 20, 30, 40]),
            (BY_STEPS, [12, 24, 36, 38], [7, 14, 21, 28, 35, *last]),
        ]:
            donor = ScriptedMesh()
            plain = self.scripted(donor, settings)
            self.assertEqual((plain.saved, plain.evaluated), (saved, evaluated))
            self.assertEqual(donor.agreed, sorted({*saved, *evaluated}))
            for script in [
                {"joins": 13},
                {"joins": 20},
                {"stride": 3},
                {"rejoins": {12: 27}},
                {"rejoins": {36: 13}},
                {"joins": 31, "rejoins": {33: 5}},
            ]:
                with self.subTest(settings=settings, script=script):
                    mesh = ScriptedMesh(donor=donor, **script)
                    found = self.scripted(mesh, settings)
                    self.assertEqual(found.steps, {k: plain.steps[k] for k in found.steps})
                    self.assertEqual(found.state.global_step, saved[-1])
                    self.assertEqual(found.saved, [k for k in saved if k in found.steps])
                    self.assertEqual(set(found.evaluated), set(evaluated) & set(found.steps))
                    joined = {script.get("joins")} & {*saved, *evaluated}
                    self.assertEqual(set(mesh.agreed), {*found.saved, *found.evaluated, *joined})
                    if "stride" in script:
                        self.assertEqual((found.saved, found.evaluated), (saved, evaluated))
                    losses = {log["loss"] for log in found.state.log_history if "loss" in log}
                    self.assertEqual(losses, {1})

    def test_checkpoints_without_an_average_leave_the_consensus_to_evaluations(self):
        options = {"average_checkpoints": False}
        for settings, saved, agreed in [
            (BY_STEPS, [12, 24, 36, 38], [7, 14, 21, 28, 35, 38]),
            ({**BY_EPOCH, "eval_strategy": "no"}, [10, 20, 30, 40], [40]),
        ]:
            for stride in 1, 3:
                mesh = ScriptedMesh(stride=stride)
                found = self.scripted(mesh, settings, options=options)
                self.assertEqual((found.saved, mesh.agreed), (saved, agreed))

    def test_a_replica_that_comes_at_the_end_does_not_train(self):
        donor = ScriptedMesh()
        self.scripted(donor, BY_STEPS)
        found = self.scripted(ScriptedMesh(joins=38, donor=donor), BY_STEPS)
        self.assertEqual((found.state.global_step, found.seen), (38, []))

    def test_a_final_checkpoint_goes_back_to_a_run_that_is_behind(self):
        donor = ScriptedMesh()
        plain = self.scripted(donor, BY_EPOCH)
        mesh = ScriptedMesh(joins=13, donor=donor)
        found = self.scripted(mesh, BY_EPOCH, resume=plain.folder / "checkpoint-40")
        self.assertEqual(found.steps, {k: plain.steps[k] for k in range(14, 41)})
        self.assertEqual(found.state.num_train_epochs, 4)

    def test_epochs_that_a_callback_cuts_short_are_counted_and_end_with_an_average(self):
        class Short(transformers.TrainerCallback):
            def on_step_end(self, args, state, control, **unused):
                control.should_epoch_stop = state.global_step % 3 == 0

        mesh = ScriptedMesh()
        found = self.scripted(mesh, {"num_train_epochs": 4}, callbacks=[Short()])
        self.assertEqual((found.state.global_step, mesh.agreed), (12, [12]))

    def test_a_loop_that_cannot_be_extended_saves_and_fails_at_its_early_end(self):
        donor = ScriptedMesh()
        self.scripted(donor, BY_EPOCH)
        foreign = mock.patch.object(EpochLoop, "lift_limit")
        with foreign, self.assertRaisesRegex(RuntimeError, "stopped at step 17 of 40") as raised:
            self.scripted(ScriptedMesh(donor=donor, rejoins={36: 13}), BY_EPOCH)
        folder = re.search(r"model in (\S+)", str(raised.exception))[1]
        self.assertIn("model.safetensors", os.listdir(folder))

    def test_it_agrees_for_later_callbacks_and_for_other_replicas(self):
        class Preempted(transformers.TrainerCallback):
            def on_step_end(self, args, state, control, **unused):
                control.should_save = control.should_training_stop = state.global_step == 9

        mesh = ScriptedMesh(is_due=(3, 4))
        found = self.scripted(mesh, BY_EPOCH, callbacks=[Preempted()], options={"local_steps": 2})
        self.assertEqual((found.saved, mesh.agreed, mesh.should_stop), ([9], [4, 9], False))
        self.assertEqual(mesh.losses, [1 if SHOWS_LOSS else None] * 9)

    def test_an_early_stop_is_told_and_heard(self):
        settings = {**BY_EPOCH, "metric_for_best_model": "score"}
        mesh = ScriptedMesh()
        self.scripted(mesh, settings, callbacks=[transformers.EarlyStoppingCallback(1)])
        self.assertEqual((mesh.agreed, mesh.should_stop), ([10, 20, 20], True))
        for heard, last in (21, 20), (23, 23):
            mesh = ScriptedMesh(hears_stop=heard)
            found = self.scripted(mesh, settings)
            self.assertEqual((found.state.global_step, mesh.agreed[-1]), (last, heard))
            self.assertEqual([found.saved, found.evaluated], [sorted({10, 20, last})] * 2)

    def test_an_error_makes_the_replica_leave(self):
        class Broken(transformers.TrainerCallback):
            def on_step_end(self, *unused, **unused_too):
                raise KeyError

        mesh = ScriptedMesh()
        with mesh.patch(), self.assertRaises(KeyError):
            self.fit(BY_STEPS, callbacks=[Broken()])
        self.assertEqual((mesh.has_left, mesh.agreed), (True, []))

    def test_replicas_with_one_seed_read_different_batches(self):
        a, b, again = (self.scripted(ScriptedMesh(name=k), {"max_steps": 3}).seen for k in "aba")
        self.assertNotEqual(a, b)
        self.assertEqual(a, again)

    def test_every_sampler_and_a_stream_get_an_order_of_their_own(self):
        def seen(name, data=DATA, options=(), **settings):
            mesh = ScriptedMesh(name=name, replicas=2)
            return self.scripted(
                mesh, {"max_steps": 3, **settings}, data=data, options=options
            ).seen

        in_order = torch.utils.data.SequentialSampler(DATA)
        with mock.patch.object(Trainer, "_get_train_sampler", lambda *_: in_order):
            self.assertEqual(seen("a"), X[:12, 0].tolist())
            with self.assertLogs("weightmesh"):
                self.assertNotEqual(*(seen(k, options={"own_order": True}) for k in "ab"))
        with self.assertLogs("weightmesh"):
            self.assertNotEqual(*(seen(k, Stream(DATA)) for k in "ab"))
        self.assertEqual(*(seen(k, options={"own_order": False}) for k in "ab"))
        by_length = transformers.trainer_pt_utils.LengthGroupedSampler
        with mock.patch.object(
            Trainer, "_get_train_sampler", lambda *_: by_length(4, lengths=[1] * 38)
        ):
            self.assertNotEqual(*(seen(k) for k in "ab"))

    def test_a_callback_that_keeps_weights_is_named_once(self):
        class Ema(transformers.TrainerCallback):
            def on_step_end(self, args, state, control, model, **unused):
                self.model = model
                self.shadow = {k: v.clone() for k, v in model.state_dict().items()}

        class Reader(transformers.TrainerCallback):
            def on_step_end(self, args, state, control, model, optimizer, **unused):
                self.parts = model, optimizer, model.state_dict()

        with self.assertLogs("weightmesh") as logged:
            self.scripted(ScriptedMesh(), BY_EPOCH, callbacks=[Reader(), Ema()], teacher=Model())
        self.assertEqual(["callback Ema keeps a copy" in line for line in logged.output], [True])

    def test_a_checkpoint_holds_the_record_of_the_course(self):
        options = {"local_steps": 2, "fragments": 2, "replicas_min": 1}
        settings = {"max_steps": 20, "save_steps": 10, "warmup_steps": 5}
        first = self.fit(settings, options=options)
        resume = first.folder / "checkpoint-10"
        second = self.fit(settings, options={**options, "run_id": "again"}, resume=resume)
        warm_ups = [
            each.state.stateful_callbacks["weightmesh"]["warm_up"] for each in (first, second)
        ]
        self.assertGreater(warm_ups[0], 0)
        self.assertEqual(warm_ups[1], warm_ups[0])

    def test_the_package_imports_no_framework(self):
        script = "import meshes, sys, weightmesh.integrations; assert 'torch' not in sys.modules"
        folder = os.path.dirname(os.path.dirname(__file__))
        subprocess.run([sys.executable, "-Bc", script], cwd=folder, check=True)

    def test_with_auto_a_join_and_a_resume_end_with_equal_bits(self):
        latecomer, auto = Latecomer(after=3), {"local_steps": "auto"}
        first = self.run_replicas(lambda k: self.fit(BY_EPOCH, k, auto, latecomer=latecomer), 3)
        starts, again = [None, first[0].folder / "checkpoint-30"], {"run_id": "again", **auto}
        second = self.run_replicas(lambda k: self.fit(BY_EPOCH, k, again, resume=starts[k]), 2)
        self.assertGreater(min(second[0].steps), 30)
        for found in first, second:
            for each in found:
                self.assertEqual((each.weights, max(each.saved)), (found[0].weights, 40))

    def test_a_joiner_saves_the_common_model_and_a_resume_goes_on_from_it(self):
        latecomer, local = Latecomer(after=3), {"local_steps": 4, "local_steps_from": 22}
        found = self.run_replicas(lambda k: self.fit(BY_EPOCH, k, local, latecomer=latecomer), 3)
        founder, _, joiner = found
        self.assertEqual(founder.saved, [10, 20, 30, 40])
        self.assertGreater(min(joiner.steps), 3)
        self.assertEqual(joiner.saved, [k for k in founder.saved if k >= min(joiner.steps)])
        for step in 30, 40:
            folders = [each.folder / f"checkpoint-{step}" for each in found]
            self.assert_one_model([flat(load_file(f / "model.safetensors")) for f in folders])
            state = json.loads((folders[2] / "trainer_state.json").read_text())
            self.assertEqual((state["global_step"], state["epoch"]), (step, step / 10))
            self.assertEqual(joiner.steps[step], founder.steps[step])

        # Only one replica still has a checkpoint.
        starts, again = [None, joiner.folder / "checkpoint-30"], {"run_id": "again"}
        found = self.run_replicas(lambda k: self.fit(BY_EPOCH, k, again, resume=starts[k]), 2)
        for each in found:
            self.assertEqual((list(each.steps), each.saved), (list(range(31, 41)), [40]))
            self.assertAlmostEqual(each.steps[35][1], 0.05 * 5 / 40)
        self.assert_one_model([each.weights for each in found])

    def test_a_joiner_with_another_runs_checkpoint_takes_the_runs_model(self):
        best = {"load_best_model_at_end": True, "metric_for_best_model": "score"}
        for step in 30, 40:  # after the last one the Trainer plans no epoch
            with self.subTest(step):
                old, found = self.join_with_old({**BY_EPOCH, **best}, step)
                self.assertEqual([list(each.steps) for each in found[:2]], [[*range(1, 41)]] * 2)
                founder, _, joiner = found
                first = min(*joiner.steps, 30)
                self.assertEqual(joiner.steps, {k: founder.steps[k] for k in range(first, 41)})
                self.assertEqual([each.state.best_metric for each in found], [1] * 3)
                kept = old.folder / "run-last+week/checkpoint-10/model.safetensors"
                self.assertEqual(flat(load_file(kept)), old.weights)

    def test_with_start_step_another_runs_checkpoint_replaces_the_runs_model(self):
        _, found = self.join_with_old({**BY_EPOCH, "num_train_epochs": 10}, 70, start_step=70)
        self.assertGreater(min(found[2].steps), 70)
        for each in found:
            self.assertEqual((max(each.steps), 69 in each.steps), (100, False))
        self.assert_one_model([each.weights for each in found])

    def join_with_old(self, settings, step, **options):
        """Replica 2 comes late, with the folder of a run that had a better score."""
        alone, latecomer = {"run_id": "last week", "replicas_min": 1}, Latecomer(after=3)
        (old,) = self.run_replicas(lambda k: self.fit(settings, k, alone, score=5), 1)
        new, start = {"run_id": f"new {step}"}, old.folder / f"checkpoint-{step}"
        late = {"options": {**new, **options}, "resume": start, "folder": old.folder}
        more = {"options": new}, {"options": new}, late
        return old, self.run_replicas(
            lambda k: self.fit(settings, k, latecomer=latecomer, **more[k]), 3
        )

    def test_only_the_framework_saves_and_resumes(self):
        for name in "resume", "checkpoint", "checkpoint_every":
            self.assertRaisesRegex(TypeError, f"takes no {name}:", MeshCallback, **{name: 1})
        with self.assertRaisesRegex(ValueError, "start_step=5, and the Trainer is at step 0"):
            self.scripted(ScriptedMesh(), BY_STEPS, options={"start_step": 5})

    def test_the_mesh_learns_the_length_of_the_whole_run(self):
        for settings, steps in (BY_EPOCH, 40), (BY_STEPS, 38):
            self.scripted(mesh := ScriptedMesh(), settings)
            self.assertEqual(mesh.totals, {steps})

    def test_a_joiner_stops_early_with_the_others_and_gets_their_best_model(self):
        settings = {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "max_steps": 80}
        settings.update(load_best_model_at_end=True, metric_for_best_model="score")
        latecomer, stopper = Latecomer(after=5), [transformers.EarlyStoppingCallback(7)]
        found = self.run_replicas(lambda k: self.fit(settings, k, (), stopper, latecomer), 3)
        best = flat(load_file(found[0].folder / "checkpoint-4/model.safetensors"))
        self.assertNotIn(4, found[2].saved)
        for each in found:
            self.assertEqual((each.state.global_step, each.state.best_metric), (32, 2))
            saved = flat(load_file(f"{each.state.best_model_checkpoint}/model.safetensors"))
            self.assert_one_model([best, each.weights, saved])


if __name__ == "__main__":
    unittest.main()
