"""Tests MeshCallback for Lightning.

Some cases use a scripted mesh (frameworks.py), whose step jumps as the test says, and check that
the Trainer follows. Others use real daemons.

The step jumps when a replica joins, rejoins or skips steps. A *consensus* is an exact average of
all replicas, and the *record of the course* is the sync planner's state. Endings adds the cases for
stops and signals.
"""

import datetime
import logging
import os
import re
import signal
import types
import unittest
import warnings
from unittest import mock

import lightning
import torch
from lightning.pytorch.callbacks import BackboneFinetuning, EarlyStopping, ModelCheckpoint
from lightning.pytorch.callbacks import EMAWeightAveraging, StochasticWeightAveraging
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.plugins.environments import SLURMEnvironment

from integrations.endings import Endings, ending_in
from integrations.frameworks import FrameworkTest, Latecomer, ScriptedMesh, Stream, flat, signal_all
from integrations.lightning_hooks import Hooks, Ranks, TimeLimit
from integrations.lightning_models import Manual, Model, Normalized, Reloading, Tuned, X
from operators import Operator

from weightmesh._native.replica import Replica, Request
from weightmesh.integrations._framework_replica import NO_STOP
from weightmesh.integrations.lightning import MeshCallback

logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
logging.getLogger("lightning.fabric").setLevel(logging.ERROR)
BY_EPOCH = {"max_epochs": 4, "accumulate_grad_batches": 2}
BY_STEPS = {"max_steps": 38, "accumulate_grad_batches": 2, "val_check_interval": 8}


class Watch(lightning.Callback):
    """Records the Trainer's position and rates at each step, and paces a late joiner."""

    def __init__(self, replica, latecomer):
        self.steps = {}
        self._replica, self._latecomer, self._last = replica, latecomer, None

    def on_train_start(self, *unused):
        if self._latecomer:
            self._latecomer.after_start(self._replica)

    def on_train_batch_start(self, trainer, *unused):
        self._last = trainer.global_step

    def on_train_batch_end(self, trainer, *unused):
        if trainer.global_step != self._last:
            loop = trainer.fit_loop.epoch_loop
            place = trainer.current_epoch, loop.batch_idx, loop.total_batch_idx
            rates = [round(group["lr"], 9) for group in trainer.optimizers[0].param_groups]
            self.steps[trainer.global_step] = place, loop._batches_that_stepped, rates
            if self._latecomer:
                self._latecomer.after_step(trainer.global_step)


def weights_in(path):
    return flat(torch.load(path)["state_dict"])


class Lightning(FrameworkTest, Endings, Hooks):
    def fit(self, settings, replica=0, options=(), callbacks=(), latecomer=None, **more):
        warnings.simplefilter("ignore")
        torch.manual_seed(0)
        model, watch = more.get("model", Model)(), Watch(replica, latecomer)
        folder, model.rate = more.get("folder") or self.new_folder(), more.get("rate", 0.05)
        saver = ModelCheckpoint(folder, **more.get("saving", {"save_top_k": -1}))
        mesh = MeshCallback(**self.options(replica, **dict(options)))
        trainer = lightning.Trainer(
            callbacks=[mesh, *callbacks, watch, saver],
            accelerator="cpu",
            logger=False,
            num_sanity_val_steps=0,
            enable_progress_bar=False,
            enable_model_summary=False,
            **settings,
        )
        if latecomer:
            latecomer.before_start(replica)
        loaders = torch.utils.data.DataLoader(X, 2, True), torch.utils.data.DataLoader(X, 38)
        loaders = more.get("loaders", loaders)
        with ending_in(more.get("ends")) as end:
            trainer.fit(model, *loaders, ckpt_path=more.get("resume"))
        names = re.findall(r"(epoch=\d+)-step=(\d+)", " ".join(os.listdir(folder)))
        return types.SimpleNamespace(
            error=end.error,
            folder=folder,
            saved={int(step): epoch for epoch, step in names},
            steps=watch.steps,
            validated=model.validated,
            end=(trainer.global_step, trainer.current_epoch),
            best=(saver.best_model_path, float(saver.best_model_score or 0)),
            weights=flat(model.state_dict()),
            state={name: value.numpy() for name, value in model.state_dict().items()},
            seen=model.seen,
        )

    def scripted(self, mesh, settings, **more):
        with mesh.patch():
            result = self.fit(settings, **more)
        self.assertTrue(mesh.has_left)
        return result

    def test_an_operator_gets_a_checkpoint_and_then_a_stop(self):
        mesh = ScriptedMesh(requests={3: Request(1), 6: Request(2, stops=True)})
        with self.assertLogs("weightmesh", "WARNING"):
            saving = {"every_n_train_steps": 4}
            found = self.scripted(mesh, {"max_steps": 9}, saving=saving, ends=SystemExit)
        asked, regular = f"{found.folder}/last-signal.ckpt", f"{found.folder}/epoch=0-step=4.ckpt"
        self.assertEqual(mesh.reports, [(1, 3, asked), (0, 4, regular), (2, 6, asked)])
        self.assertEqual((found.end[0], mesh.agreed), (6, [3, 4, 6]))
        self.assertEqual(torch.load(asked, weights_only=False)["global_step"], 6)

    def test_the_loss_is_reported_as_often_as_lightning_logs(self):
        class Constant(Model):
            def training_step(self, x, index):
                return super().training_step(x, index) * 0 + 3

        settings = {**BY_EPOCH, "max_epochs": 1, "log_every_n_steps": 4}
        with mock.patch.object(Replica, "report") as report:
            self.fit(settings, options={"replicas_min": 1}, model=Constant)
        self.assertEqual(report.call_args_list, [mock.call("loss", 3)] * 3)

    def assert_jumps_change_nothing(self, settings, scripts, callbacks=list, **more):
        """Returns the mesh and the result of a replica without jumps."""
        donor = ScriptedMesh()
        plain = self.scripted(donor, settings, callbacks=callbacks(), **more)
        for script in scripts:
            with self.subTest(script):
                mesh = ScriptedMesh(donor=donor, **script)
                found = self.scripted(mesh, settings, callbacks=callbacks(), **more)
                self.assertEqual(found.steps, {k: plain.steps[k] for k in found.steps})
                self.assertEqual(found.end, plain.end)
                steps = plain.steps if "stride" in script else found.steps
                self.assertEqual(found.saved, {k: v for k, v in plain.saved.items() if k in steps})
                self.assertEqual(set(found.validated), set(plain.validated) & set(steps))
                self.assertLessEqual(set(mesh.agreed), set(donor.agreed))
        return donor, plain

    JUMPS = [
        {"joins": 13},
        {"joins": 20},
        {"joins": 22},
        {"stride": 3},
        {"rejoins": {12: 27}},
        {"rejoins": {12: 20}},
        {"rejoins": {19: 11}},
        {"joins": 31, "rejoins": {33: 5}},
    ]

    def test_jumps_keep_what_happens_in_each_epoch(self):
        mesh, plain = self.assert_jumps_change_nothing(BY_EPOCH, self.JUMPS)
        self.assertEqual([mesh.agreed, sorted(plain.saved)], [[10, 20, 30, 40]] * 2)

    def test_jumps_keep_what_happens_after_so_many_steps(self):
        saving = {"save_top_k": -1, "every_n_train_steps": 7}
        mesh, plain = self.assert_jumps_change_nothing(BY_STEPS, self.JUMPS, saving=saving)
        self.assertEqual(mesh.agreed, sorted({7, 14, 21, 28, 35, 38, *plain.validated}))

    def test_checkpoints_without_an_average_leave_the_consensus_to_validations(self):
        options, scripts = {"average_checkpoints": False}, [{"joins": 13}, {"stride": 3}]
        saving = {"save_top_k": -1, "every_n_train_steps": 7}
        mesh, plain = self.assert_jumps_change_nothing(
            BY_STEPS, scripts, saving=saving, options=options
        )
        self.assertEqual(sorted(plain.saved), [7, 14, 21, 28, 35])
        self.assertEqual(mesh.agreed, sorted({38, *plain.validated}))
        settings = {**BY_EPOCH, "limit_val_batches": 0}
        mesh, plain = self.assert_jumps_change_nothing(settings, [], options=options)
        self.assertEqual([mesh.agreed, sorted(plain.saved)], [[40], [10, 20, 30, 40]])

    def test_a_joiner_unfreezes_what_the_others_have_unfrozen(self):
        scripts = [{"joins": 12}, {"joins": 15}, {"joins": 21}, {"rejoins": {5: 25}}]
        _, plain = self.assert_jumps_change_nothing(
            BY_EPOCH, scripts, lambda: [BackboneFinetuning(1)], model=Tuned
        )
        self.assertEqual(len(plain.steps[40][2]), 2)

    def test_manual_optimization_with_two_optimizers(self):
        scripts = [{"joins": 25}, {"stride": 4}]
        mesh, plain = self.assert_jumps_change_nothing({"max_steps": 100}, scripts, model=Manual)
        self.assertEqual((mesh.steps, plain.end[0]), (50, 100))

    def test_a_replica_that_comes_at_the_end_does_not_train(self):
        for settings, end in (BY_EPOCH, 40), (BY_STEPS, 38):
            donor = ScriptedMesh()
            self.scripted(donor, settings)
            found = self.scripted(ScriptedMesh(joins=end, donor=donor), settings)
            self.assertEqual((found.end[0], found.seen), (end, []))

    def test_a_resumed_replica_joins(self):
        for settings, saving in (BY_EPOCH, {}), (BY_STEPS, {"every_n_train_steps": 5}):
            donor = ScriptedMesh()
            plain = self.scripted(donor, settings, saving={"save_top_k": -1, **saving})
            for path in sorted(plain.folder.glob("*step=1*")):
                with self.subTest(settings=settings, path=path.name):
                    found = self.scripted(ScriptedMesh(25, donor=donor), settings, resume=path)
                    self.assertEqual(found.steps, {k: v for k, v in plain.steps.items() if k > 25})

    def test_an_early_stop_is_told_and_heard(self):
        mesh = ScriptedMesh()
        found = self.scripted(mesh, BY_EPOCH, callbacks=[EarlyStopping("score", 0, 1, mode="max")])
        self.assertEqual((found.end, mesh.agreed, mesh.should_stop), ((20, 2), [10, 20, 20], True))
        for heard, end in (21, (20, 2)), (23, (23, 3)):
            mesh = ScriptedMesh(hears_stop=heard)
            found = self.scripted(mesh, BY_EPOCH)
            self.assertEqual((found.end, max(found.saved), mesh.agreed[-1]), (end, end[0], heard))

    def test_a_stop_for_own_reasons_or_an_error_does_not_stop_the_run(self):
        class Preempted(lightning.Callback):
            def on_train_batch_end(self, trainer, *unused):
                trainer.should_stop = trainer.global_step == 9

        class Broken(lightning.Callback):
            def on_train_batch_end(self, *unused):
                raise KeyError

        mesh = ScriptedMesh(is_due=(3, 4))
        found = self.scripted(mesh, BY_EPOCH, callbacks=[Preempted(), EarlyStopping("score")])
        self.assertEqual((found.end[0], set(mesh.agreed), mesh.should_stop), (9, {4, 9}, False))
        mesh = ScriptedMesh()
        with mesh.patch(), self.assertRaises(KeyError):
            self.fit(BY_EPOCH, callbacks=[Broken()])
        self.assertEqual((mesh.has_left, mesh.agreed), (True, []))

    def test_replicas_with_one_seed_read_different_batches(self):
        a, b, again = (self.scripted(ScriptedMesh(name=k), {"max_steps": 3}).seen for k in "aba")
        self.assertNotEqual(a, b)
        self.assertEqual(a, again)

    def test_streams_and_reloaded_loaders_get_an_order_of_their_own(self):
        def seen(name, settings, **more):
            return self.scripted(ScriptedMesh(name=name, replicas=2), settings, **more).seen

        settings = {"max_epochs": 2, "reload_dataloaders_every_n_epochs": 1, "limit_val_batches": 0}
        options = {"own_order": True}
        a, b = (seen(k, settings, model=Reloading, loaders=(), options=options) for k in "ab")
        self.assertNotEqual(a[38:], b[38:])
        self.assertNotEqual(a[:38], a[38:])
        with self.assertLogs("weightmesh"):
            loaders = {k: [torch.utils.data.DataLoader(Stream(X), 2)] for k in "ab"}
            a, b = (seen(k, {"max_epochs": 1}, loaders=loaders[k]) for k in "ab")
        self.assertNotEqual(a, b)
        self.assertEqual([sorted(a), sorted(b)], [sorted(X[:, 0].tolist())] * 2)

    def test_a_sampler_that_does_not_shuffle_keeps_its_order(self):
        loaders = [torch.utils.data.DataLoader(X, 2)]
        found = self.scripted(ScriptedMesh(replicas=2), {"max_epochs": 1}, loaders=loaders)
        self.assertEqual(found.seen, X[:, 0].tolist())

    def test_a_checkpoint_holds_the_record_of_the_course(self):
        first, mesh = self.scripted(ScriptedMesh(), BY_EPOCH), ScriptedMesh()
        self.scripted(mesh, BY_EPOCH, resume=first.folder / "epoch=1-step=20.ckpt")
        self.assertEqual(mesh.given_record, {"step": 20})

    def test_averaged_weights_are_common_in_checkpoints_and_at_the_end(self):
        for name, make in [
            ("ema", lambda: EMAWeightAveraging(decay=0.95)),
            ("swa", lambda: StochasticWeightAveraging(0.01, swa_epoch_start=1)),
        ]:
            latecomer, options = Latecomer(after=11), {"run_id": name, "local": "head.bias"}

            def work(k, make=make, latecomer=latecomer, options=options):
                return self.fit(BY_EPOCH, k, options, [make()], latecomer, model=Normalized)

            def common(state):
                return flat({k: torch.as_tensor(v) for k, v in state.items() if k != "head.bias"})

            with self.subTest(name):
                found = self.run_replicas(work, 3)
                saved = [torch.load(each.folder / "epoch=3-step=40.ckpt") for each in found]
                if name == "swa":
                    averages = [each["callbacks"]["StochasticWeightAveraging"] for each in saved]
                    self.assertEqual([each["n_averaged"] for each in averages], [4] * 3)
                    saved = [{"state_dict": each["average_model_state"]} for each in averages]
                for each, last in zip(saved, found):
                    self.assertEqual(common(each["state_dict"]), common(saved[0]["state_dict"]))
                    self.assertEqual(common(last.state), common(found[0].state))

    def test_averaged_weights_cause_no_warning(self):
        with self.assertNoLogs("weightmesh", "WARNING"):
            self.fit({"max_steps": 4}, 0, {"replicas_min": 1}, [EMAWeightAveraging()])

    def test_replicas_in_one_folder_leave_the_files_of_one(self):
        folder, latecomer = self.new_folder(), Latecomer(after=11)
        saving = {"monitor": "score", "mode": "max", "save_top_k": 2, "save_last": True}
        found = self.run_replicas(
            lambda k: self.fit(BY_EPOCH, k, (), (), latecomer, saving=saving, folder=folder), 3
        )
        names = ["epoch=0-step=10.ckpt", "epoch=1-step=20.ckpt", "last.ckpt"]
        self.assertEqual(sorted(path.name for path in folder.glob("[!.]*")), names)
        self.assertEqual([each.best for each in found], [(str(folder / names[0]), 2)] * 3)

    def test_a_joiner_that_saves_first_goes_on_with_the_files_of_the_folder(self):
        saving = {"monitor": "score", "mode": "max", "save_last": True}
        folder, donor = self.new_folder(), ScriptedMesh()
        self.scripted(donor, {**BY_EPOCH, "max_epochs": 2}, saving=saving, folder=folder)
        mounted = folder.rename(self.new_folder() / "as the joiner mounts it")
        joiner = ScriptedMesh(joins=22, donor=donor, name="b")
        found = self.scripted(joiner, BY_EPOCH, saving=saving, folder=mounted)
        names = ["epoch=0-step=10.ckpt", "last.ckpt"]
        self.assertEqual(sorted(path.name for path in mounted.glob("[!.]*")), names)
        self.assertEqual(found.best, (str(mounted / names[0]), 2))

    def test_with_auto_a_join_and_a_resume_end_with_equal_bits(self):
        latecomer, auto = Latecomer(after=3), {"local_steps": "auto"}
        first = self.run_replicas(lambda k: self.fit(BY_EPOCH, k, auto, latecomer=latecomer), 3)
        starts = [None, first[0].folder / "epoch=2-step=30.ckpt"]
        again = {"run_id": "again", **auto}
        second = self.run_replicas(lambda k: self.fit(BY_EPOCH, k, again, resume=starts[k]), 2)
        self.assertGreater(min(second[0].steps), 30)
        for found in first, second:
            for each in found:
                self.assertEqual((each.weights, max(each.saved)), (found[0].weights, 40))

    def test_a_joiner_saves_the_common_model_and_a_resume_goes_on_from_it(self):
        latecomer, local = Latecomer(after=3), {"local_steps": 4, "local_steps_from": 22}
        found = self.run_replicas(lambda k: self.fit(BY_EPOCH, k, local, latecomer=latecomer), 3)
        founder, _, joiner = found
        self.assertEqual(sorted(founder.saved), [10, 20, 30, 40])
        self.assertGreater(min(joiner.steps), 3)
        for step in 30, 40:
            name = f"epoch={step // 10 - 1}-step={step}.ckpt"
            self.assert_one_model([weights_in(each.folder / name) for each in found])
            self.assertEqual(joiner.steps[step], founder.steps[step])

        # Only one replica still has a checkpoint.
        starts, again = [None, joiner.folder / "epoch=2-step=30.ckpt"], {"run_id": "again"}
        found = self.run_replicas(lambda k: self.fit(BY_EPOCH, k, again, resume=starts[k]), 2)
        for each in found:
            self.assertEqual((list(each.steps), each.end), (list(range(31, 41)), (40, 4)))
            self.assertEqual((each.saved, each.steps[40]), ({40: "epoch=3"}, founder.steps[40]))
        self.assert_one_model([each.weights for each in found])

    def test_sigusr1_to_one_rank_saves_and_stops_its_replica(self):
        def work(k, rank):
            settings = {"max_epochs": 2, "devices": 2, "strategy": "ddp", "plugins": [Ranks(rank)]}
            loaders = [torch.utils.data.DataLoader(X, 2, True, num_workers=1)]
            callbacks = [TimeLimit()] if (k, rank) == (0, 1) else []
            return self.fit(settings, k, (), callbacks, loaders=loaders, saving={"save_top_k": 0})

        stopped, others = self.run_groups(work, groups=2)
        self.assertEqual([len(each.seen) for each in stopped], [6, 6])  # three batches
        # The others come to the consensus two steps later, and the common model has their step.
        self.assertEqual([each.end[0] for each in stopped + others], [5, 5, 20, 20])
        self.assertEqual(weights_in(stopped[0].folder / "last-signal.ckpt"), stopped[1].weights)
        more = {"folder": stopped[0].folder, "resume": "last"}
        resumed = self.scripted(ScriptedMesh(), {"max_steps": 8}, **more)
        self.assertEqual(list(resumed.steps), [6, 7, 8])

    def test_sigusr1_counts_although_torchrun_has_passed_it_on_as_ignored(self):
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        found = self.scripted(ScriptedMesh(), {"max_steps": 5}, callbacks=[TimeLimit()])
        self.assertEqual(found.end[0], 3)

    def test_lightnings_handler_for_slurm_gets_such_a_signal_too(self):
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        connector = lightning.pytorch.trainer.connectors.signal_connector._SignalConnector
        settings = {"max_steps": 5, "plugins": [SLURMEnvironment()]}
        with mock.patch.object(connector, "_slurm_sigusr_handler_fn") as requeue:
            self.scripted(ScriptedMesh(), settings, callbacks=[TimeLimit()])
        requeue.assert_called_once()

    def test_steps_without_an_exchange_gather_no_objects(self):
        def work(k, rank):
            settings = {"max_steps": 8, "devices": 2, "strategy": "ddp", "plugins": [Ranks(rank)]}
            counts, gather = [], mock.Mock(wraps=torch.distributed.all_gather_object)
            note = LambdaCallback(on_train_batch_start=lambda *_: counts.append(gather.call_count))
            options = {"replicas_min": 1, "local_steps": 50, "local_steps_from": 0}
            saving = {"train_time_interval": datetime.timedelta(hours=1)}
            with mock.patch.object(torch.distributed, "all_gather_object", gather):
                self.fit(settings, k, options, [note], saving=saving)
            return counts[-1] - counts[2]

        self.assertEqual(self.run_groups(work, groups=1), [[0, 0]])

    def test_the_mesh_learns_the_length_of_the_whole_run(self):
        stream = {"loaders": [torch.utils.data.DataLoader(Stream(X), 2)]}
        for settings, more, steps in [
            (BY_EPOCH, {}, 40),
            (BY_STEPS, {}, 38),
            ({**BY_EPOCH, "max_steps": 1000}, {}, 40),
            ({"max_steps": 60}, {"model": Manual}, 30),
            ({"max_steps": 25}, stream, 25),
            ({"max_epochs": 1}, stream, NO_STOP),
        ]:
            with self.subTest(settings):
                self.scripted(mesh := ScriptedMesh(), settings, **more)
                self.assertEqual(mesh.totals, {steps})

    def test_a_joiner_with_another_runs_checkpoint_takes_the_runs_model(self):
        class Rising(Model):
            def validation_step(self, x, index):
                self.log("score", self.global_step / 80)  # always below the other run's

        def fit(k, **more):
            stopper = EarlyStopping("score", patience=3, mode="max")
            saving = {"monitor": "score", "mode": "max", "save_top_k": 3}
            return self.fit(BY_EPOCH, k, callbacks=[stopper], saving=saving, **more)

        alone, latecomer = {"run_id": "last week", "replicas_min": 1}, Latecomer(after=3)
        (old,) = self.run_replicas(lambda k: fit(k, options=alone), 1)
        files = {path: path.read_bytes() for path in old.folder.glob("*.ckpt")}
        more = {}, {}, {"folder": old.folder, "resume": old.folder / "epoch=2-step=30.ckpt"}
        found = self.run_replicas(lambda k: fit(k, latecomer=latecomer, model=Rising, **more[k]), 3)
        founder, _, joiner = found
        self.assertEqual(list(founder.steps), list(range(1, 41)))
        first = min(*joiner.steps, 30)
        self.assertEqual(joiner.steps, {k: founder.steps[k] for k in range(first, 41)})
        self.assertEqual([each.best[1] for each in found], [0.5] * 3)
        self.assert_one_model([weights_in(each.best[0]) for each in found])
        self.assertTrue(all(path.read_bytes() == content for path, content in files.items()))

    def test_an_operator_stops_two_replicas_with_one_model(self):
        operator = Operator(self)

        def begin(trainer, *unused):
            if trainer.global_step == 3:
                operator.begin()

        def fit(k):
            callbacks = [LambdaCallback(on_train_batch_start=begin)] if k == 0 else []
            return self.fit({"max_steps": 10**6}, k, callbacks=callbacks, ends=SystemExit)

        found = self.run_replicas(fit, 2)
        step, paths = found[0].end[0], [f"{each.folder}/last-signal.ckpt" for each in found]
        self.assertEqual(operator.saves()[1], [(step, path) for path in paths])
        for path in paths:
            saved = torch.load(path, weights_only=False)
            self.assertEqual(saved["global_step"], step)
            self.assertEqual(flat(saved["state_dict"]), found[0].weights)

    def test_sigusr1_keeps_the_file_of_a_run_whose_model_was_dropped(self):
        donor, settings = ScriptedMesh(), {"max_steps": 9}
        self.scripted(donor, settings)
        old = self.scripted(ScriptedMesh(), settings, callbacks=[TimeLimit()])
        mesh, path = ScriptedMesh(5, donor=donor), old.folder / "last-signal.ckpt"
        mesh.dropped_run, at_once = "old", LambdaCallback(on_train_start=lambda *_: signal_all())
        with self.assertLogs("weightmesh", "WARNING"):
            new = self.scripted(mesh, settings, callbacks=[at_once], folder=old.folder, resume=path)
        self.assertEqual(weights_in(old.folder / "run-old" / path.name), old.weights)
        self.assertEqual(weights_in(path), new.weights)

    def test_the_scripts_own_handler_of_sigusr1_stays(self):
        received = []
        signal.signal(signal.SIGUSR1, lambda number, _: received.append(number))
        found = self.scripted(ScriptedMesh(), {"max_steps": 5}, callbacks=[TimeLimit()])
        self.assertEqual((found.end[0], received), (5, [signal.SIGUSR1]))

    def test_the_processes_of_a_trainer_are_one_replica(self):
        latecomer, saving = Latecomer(after=11), {"monitor": "score", "mode": "max"}

        def work(k, rank):
            settings = {"max_epochs": 9, "devices": 2, "strategy": "ddp", "plugins": [Ranks(rank)]}
            callbacks = [EarlyStopping("score", patience=3, mode="max")]
            return self.fit(settings, k, (), callbacks, latecomer, saving=saving)

        found = self.run_groups(work, groups=3)
        best = weights_in(found[0][0].folder / "epoch=0-step=10.ckpt")
        for first, second in found:
            self.assertEqual((first.end, second.end, first.best[1]), ((40, 4), (40, 4), 2))
            self.assertEqual((first.steps, first.weights), (second.steps, second.weights))
            self.assert_one_model([best, weights_in(first.best[0])])
        self.assertNotEqual(found[0][0].seen[:9], found[1][0].seen[:9])

    def test_a_joiner_stops_early_with_the_others_and_gets_their_best_model(self):
        latecomer, saving = Latecomer(after=11), {"monitor": "score", "mode": "max"}

        def work(k):
            callbacks = [EarlyStopping("score", patience=3, mode="max"), BackboneFinetuning(1)]
            settings, options = {**BY_EPOCH, "max_epochs": 9}, {"frozen": True}
            return self.fit(settings, k, options, callbacks, latecomer, saving=saving, model=Tuned)

        found = self.run_replicas(work, 3)
        best = weights_in(found[0].folder / "epoch=0-step=10.ckpt")
        self.assertNotIn(10, found[2].saved)
        for each in found:
            self.assertEqual((each.end, each.best[1]), ((40, 4), 2))
            self.assertEqual(each.steps[40], found[0].steps[40])
            self.assert_one_model([best, weights_in(each.best[0])])
            self.assertGreater(max(abs(a - b) for a, b in zip(each.weights, best)), 0.02)
        self.assert_one_model([each.weights for each in found])


if __name__ == "__main__":
    unittest.main()
