"""Tests how a run chooses its *regime*, pretraining or fine-tuning, and keeps that choice.

The regime selects the outer optimizer's settings under "auto". Freshly initialized weights mean
pretraining, and any others get an *adaptive* rule, unless an option names the regime. A *founder*
is a replica that is there when the run begins, and a *joiner* comes later. The replicas are threads
of the test, attached to a real daemon.
"""

import copy
import os
import threading
import unittest
from unittest import mock

import torch
from meshes import MeshTest, in_threads
from torch import nn

from weightmesh._base import regime as _regime
from weightmesh._native.replica import Replica

ADAPTIVE, PRETRAINING, FINE_TUNING = _regime.NUMBERS


def fresh(initialize=None):
    model = nn.Sequential(*(nn.Linear(48, 48) for _ in range(4)))
    for layer in model if initialize else ():
        initialize(layer.weight)
    return model


def trained():
    """Returns a model that looks trained: each matrix has moved in a few directions."""
    return fresh(lambda x: x.data.add_(0.04 * torch.randn(48, 3) @ torch.randn(3, 48)))


def regime_in(mesh):
    return list(_regime.NUMBERS)[mesh._replica.look().regime - 1]


class RegimeTest(MeshTest):
    def setUp(self):
        super().setUp()
        torch.manual_seed(0)
        self.runs = (f"run{k}" for k in range(1000))

    def regime_of(self, model, before_first_step=list, **options):
        with self.mesh(model, "r", run_id=next(self.runs), local_steps="auto", **options) as mesh:
            before_first_step()
            for _ in mesh.until(mesh.steps + 3):
                mesh.step()
            return regime_in(mesh)


class Regimes(RegimeTest):
    def test_the_usual_initializers_mean_pretraining(self):
        names = "normal_ uniform_ trunc_normal_ xavier_uniform_ kaiming_normal_ orthogonal_"
        models = {name: fresh(getattr(nn.init, name)) for name in names.split()}
        models["copied layers"] = nn.TransformerEncoder(
            nn.TransformerEncoderLayer(32, 2, 64, batch_first=True), 6
        )
        models.update(lstm=nn.LSTM(32, 64), convolution=nn.Conv2d(32, 64, 3))
        models.update(table=nn.Embedding(5000, 24, padding_idx=0), bf16=fresh().bfloat16())
        models["a layer of zeros"] = fresh()
        nn.init.zeros_(models["a layer of zeros"][3].weight)
        models["a target network"] = nn.Sequential(fresh(), fresh().requires_grad_(False))
        for name, model in models.items():
            self.assertEqual(self.regime_of(model), PRETRAINING, name)

    def test_a_trained_part_keeps_the_adaptive_rule(self):
        for name, model in {
            "all": trained(),
            "under a larger new head": nn.Sequential(trained(), fresh(), fresh()),
            "frozen": nn.Sequential(trained().requires_grad_(False), nn.Linear(48, 48)),
        }.items():
            self.assertEqual(self.regime_of(model), ADAPTIVE, name)

    def test_weights_that_are_loaded_after_the_mesh_was_made_are_not_fresh(self):
        model = fresh()
        found = self.regime_of(model, lambda: model.load_state_dict(trained().state_dict()))
        self.assertEqual(found, ADAPTIVE)

    def test_the_option_overrides_the_weights_and_the_launcher_the_option(self):
        self.assertEqual(self.regime_of(trained(), regime=PRETRAINING), PRETRAINING)
        with mock.patch.dict(os.environ, {_regime.VARIABLE: FINE_TUNING}):
            self.assertEqual(self.regime_of(fresh(), regime=PRETRAINING), FINE_TUNING)
        with mock.patch.dict(os.environ, {_regime.VARIABLE: "scratch"}):
            self.assertRaisesRegex(ValueError, "give pretraining", self.regime_of, fresh())
        with self.assertRaisesRegex(ValueError, 'needs local_steps="auto"'):
            self.mesh(fresh(), "r", regime=PRETRAINING)

    def test_a_checkpoint_keeps_the_regime_unless_another_is_given(self):
        for regime in ADAPTIVE, PRETRAINING, FINE_TUNING:  # release 0.6 has recorded the first
            path = self.new_folder() / "run.pt"
            found = [
                self.regime_of(fresh(), checkpoint=path, regime=each)
                for each in (regime, None, None, PRETRAINING, None)
            ]
            self.assertEqual(found, [regime] * 3 + [PRETRAINING] * 2)

    def test_one_founders_option_reaches_all_and_a_joiners_counts_for_nothing(self):
        first, has_begun, found = trained(), threading.Event(), {}
        options = {"local_steps": "auto", "replicas_min": 2, "start_step": 0}

        def work(k):
            model, regime = copy.deepcopy(first), (None, PRETRAINING, FINE_TUNING)[k]
            if k == 2:
                has_begun.wait()
            with self.mesh(model, f"r{k}", regime=regime, **options) as mesh:
                while len(found) < 3:
                    model[0].weight.data += 1e-4 * torch.randn(48, 48)
                    self.clock.seconds += 1000
                    mesh.step()
                    if mesh._replica.look().updates > 30:
                        found[k] = regime_in(mesh)
                        has_begun.set()

        with self.assertLogs("weightmesh", "INFO") as logs:
            in_threads(work, 0, 1, 2)
        self.assertEqual(sum("regime is pretraining" in each for each in logs.output), 3)
        self.assertEqual(list(found.values()), [PRETRAINING] * 3)

    def test_an_optimizers_earlier_step_costs_no_exchange_in_32_bits(self):
        def work(mesh, model):
            while mesh._replica.look().updates < 20:
                for each in model.parameters():
                    each.data += 1e-4 * torch.randn_like(each)
                self.clock.seconds += 1000
                mesh.step()

        models = list(map(copy.deepcopy, [fresh()] * 2))
        optimizers = [torch.optim.Adam(each.parameters(), 1e-6) for each in models]
        for model, optimizer in zip(models, optimizers):
            model(torch.randn(48)).sum().backward()
            optimizer.step()
        with mock.patch.object(Replica, "reset_outer") as reset:
            self.train(models, work, local_steps="auto")
        reset.assert_not_called()


if __name__ == "__main__":
    unittest.main()
