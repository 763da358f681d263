"""Tests that DDP groups, FSDP2 and the callbacks give the same bits on GPUs as on the CPU.

They cover the GPU kernels and host copies. Only forked children use CUDA. The ranks communicate by
gloo, or by NCCL if there are two real GPUs.

*Host copies* are the fallback that syncs GPU weights through CPU memory. The GPUs are real, or
those of the mock driver (the *double*). A *consensus* is an exact average of all replicas' weights,
as from an all-reduce. With *fragments*, each round syncs only one part of the model, while the
trainer computes.
"""

import contextlib
import functools
import unittest
import warnings
from unittest import mock

import gpus  # first, so that no framework initializes CUDA

import lightning
import torch
import torch.distributed as dist
import transformers
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from integrations.frameworks import FrameworkTest

from weightmesh._values.values import local_part
from weightmesh.integrations.lightning import MeshCallback as LightningCallback
from weightmesh.integrations.transformers import MeshCallback as TransformersCallback
from weightmesh._native import declarations as c

Trainer = transformers.Trainer  # imported here, and not in each fork
HAS_NCCL = not gpus.IS_DOUBLE and gpus.COUNT > 1
STREAMS = {"local_steps": 3, "local_steps_from": 0, "fragments": 3}
STEPS = 8


class Model(lightning.LightningModule):
    """Its gradient is its input, and its optimizer multiplies by powers of two. So all devices
    train it to the same bits."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.linspace(-1, 1, 35).view(5, 7))
        self.bias = torch.nn.Parameter(torch.ones(7))
        self.register_buffer("running_mean", torch.zeros(7))
        self.history = []

    def forward(self, x):
        self.history.append(self.weight.detach().cpu().tolist())
        self.running_mean += x[0, 1]
        return {"loss": (self.weight * x[0]).sum() + (self.bias * x[0, 0]).sum()}

    def own_values(self):
        return [local_part(value).cpu().tolist() for value in self.state_dict().values()]

    def training_step(self, batch, index):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1 / 64, momentum=0.5)


def examples(seed):
    values = torch.randn(STEPS, 5, 7, generator=torch.Generator().manual_seed(seed))
    return torch.utils.data.StackDataset(x=values)


class Devices(FrameworkTest):
    def assert_bits_of_the_cpu(self, train, ranks=1, slack=0):
        """Runs train(device, replica, folder) on the CPU and on GPUs, and compares the weights.

        `train` returns its Mesh and its Model after a consensus. Only that result may differ, by
        `slack`.
        """

        def work(way, folder, replica, rank):
            warnings.simplefilter("ignore")
            device = "cpu" if way == "cpu" else "cuda"
            if device == "cuda":
                torch.cuda.set_device(rank % gpus.COUNT)
            with gpus.old_driver() if way == "host copies" else contextlib.nullcontext():
                mesh, model = train(device, replica, folder)
            self.assertEqual(mesh._weights.memory == c.CUDA, way == "kernels")
            self.assertEqual(mesh._weights.has_host_copies, way == "host copies")
            return model.history, model.own_values()

        found = {}
        for way in "cpu", "kernels", "host copies":
            self.daemon = self.start_daemon()
            backend = "nccl" if HAS_NCCL and way != "cpu" else "gloo"
            act = functools.partial(work, way, self.new_folder())
            first, second = self.run_groups(act, 2, ranks, backend)
            histories, ends = found[way] = list(zip(*first, *second))
            with self.subTest(way):
                self.assertEqual(set(map(len, histories)), {STEPS})
                torch.testing.assert_close(histories, found["cpu"][0], atol=0, rtol=0)
                torch.testing.assert_close(ends, found["cpu"][1], atol=slack, rtol=0)
                self.assertTrue(ends[:ranks] == ends[ranks:])

    def assert_ranks_give_bits_of_the_cpu(self, wrap):
        # With fragments, the last bit of a consensus differs between runs on a CPU, too.
        for settings, slack in ({}, 0), (STREAMS, 1e-6):
            self.assert_bits_of_the_cpu(functools.partial(self.by_hand, wrap, settings), 2, slack)

    def by_hand(self, wrap, settings, device, replica, folder):
        """Half of the steps, a checkpoint, and the other half with a new model and optimizer."""
        history, data = [], examples(2 * replica + dist.get_rank())
        for stop in STEPS // 2, STEPS:
            model = Model().to(device)
            model.history, wrapped = history, wrap(model, device)
            optimizer = model.configure_optimizers()
            options = {"run_id": f"to-{stop}", "replicas_min": 2, "resume": folder / str(replica)}
            options.update(settings, group=dist.group.WORLD, state={"o": optimizer})
            with self.mesh(wrapped, f"r{replica}", **options) as mesh:
                while mesh.steps < stop:
                    optimizer.zero_grad()
                    wrapped(data[mesh.steps]["x"][None].to(device))["loss"].backward()
                    optimizer.step()
                    mesh.step()
                averages = stop == STEPS or not settings
                self.assertEqual(mesh.save(options["resume"], averages), averages)
        return mesh, model

    def test_a_group(self):
        def wrap(model, device):
            return torch.nn.parallel.DistributedDataParallel(model)

        self.assert_ranks_give_bits_of_the_cpu(wrap)

    @unittest.skipUnless(gpus.COUNT > 1, "FSDP2 needs a GPU for each rank")
    def test_fsdp2(self):
        def wrap(model, device):
            # Otherwise PyTorch adds a group of NCCL.
            with mock.patch("torch.cuda.is_available", lambda: False):
                devices = init_device_mesh(device, (2,))
            return fully_shard(model, mesh=devices)

        self.assert_ranks_give_bits_of_the_cpu(wrap)

    def test_lightning(self):
        def train(device, replica, folder):
            model, callback = Model(), LightningCallback(**self.options(replica))
            saver = lightning.pytorch.callbacks.ModelCheckpoint(folder, every_n_train_steps=4)
            quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
            trainer = lightning.Trainer(
                accelerator=device, devices=1, max_epochs=1, callbacks=[callback, saver], **quiet
            )
            trainer.fit(model, torch.utils.data.DataLoader(examples(replica)))
            model.load_state_dict(torch.load(saver.best_model_path)["state_dict"])
            return callback.mesh, model

        self.assert_bits_of_the_cpu(train)

    def test_transformers(self):
        def train(device, replica, folder):
            model, callback = Model().to(device), TransformersCallback(**self.options(replica))
            arguments = transformers.TrainingArguments(
                folder,
                use_cpu=device == "cpu",
                per_device_train_batch_size=1,
                max_steps=STEPS,
                save_steps=4,
                max_grad_norm=0,
                lr_scheduler_type="constant",
                disable_tqdm=True,
                report_to="none",
            )
            arguments._n_gpu = min(arguments.n_gpu, 1)  # no DataParallel
            parts = {"callbacks": [callback], "optimizers": (model.configure_optimizers(), None)}
            Trainer(model, arguments, train_dataset=examples(replica), **parts).train()
            return callback.mesh, model

        self.assert_bits_of_the_cpu(train)


if __name__ == "__main__":
    unittest.main()
