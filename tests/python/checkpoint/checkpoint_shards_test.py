"""Tests checkpoints of models under FSDP2, which are folders that all ranks write together.

The checkpoint's path is a symbolic link to such a folder, so that it can be replaced atomically.
`run_groups` calls work(group, rank) in forked processes, where each *group* of ranks is one
replica. The *record of the course* is the sync planner's state, and the *base* is the frozen part
of a model. A *founder* is a replica that starts the run.
"""

import os
import pickle
import resource
import shutil
import time
import unittest
from unittest import mock

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from checkpoint.checkpoint_samples import (
    FOLDER,
    assert_same,
    at_step,
    network,
    state_without_torch,
    values,
)
from ranks.groups import GroupsTest, runs_fsdp2

from weightmesh._storage import shards as _checkpoint_shards
from weightmesh._storage.format import read_checkpoint, write_checkpoint


def sharded(value=None, width=3):
    devices = init_device_mesh("cpu", (dist.get_world_size(),))
    return fully_shard(network(value, width), mesh=devices)


def on_first_rank(act):
    dist.barrier()
    if dist.get_rank() == 0:
        act()
    dist.barrier()


class Shards(GroupsTest):
    def setUp(self):  # no daemon
        self.folder = self.new_folder()
        self.path = self.folder / "model"

    def write(self, step, state=None, since=0.0):
        """Writes a checkpoint in which all weights have the value `step`."""
        return write_checkpoint(self.path, sharded(step), at_step(step, state or {}), since)

    def assert_holds(self, step):
        model = sharded(-1)
        found = read_checkpoint(self.path, model)
        self.assertEqual((found.version.step, values(model)), (step, {step}))

    def assert_refused(self, cause, width=3):
        model = sharded(-1, width)
        with self.assertRaisesRegex(ValueError, cause):
            read_checkpoint(self.path, model)
        self.assertEqual(values(model), {-1})

    def test_a_private_folder_and_private_files_stay_so(self):
        def modes():
            files = {file.stat().st_mode & 0o777 for file in self.path.iterdir()}
            return self.path.stat().st_mode & 0o777, files

        def make_private():
            self.path.chmod(0o750)
            for file in self.path.iterdir():
                file.chmod(0o600)

        def work(group, rank):
            self.write(1)
            on_first_rank(make_private)
            self.write(2)
            self.assert_holds(2)
            self.assertEqual(modes(), (0o750, {0o600}))

        self.run_groups(work, groups=1)

    def test_infinite_weights_are_neither_written_nor_resumed(self):
        def work(group, rank):
            model = sharded(1)
            if rank == 1:
                model[0].weight.data.to_local().fill_(float("inf"))
            with self.assertRaisesRegex(ValueError, "0.weight holds infinity.* not written"):
                write_checkpoint(self.path, model, at_step(1, {}), 0.0)
            with mock.patch.object(_checkpoint_shards, "check_before_write", return_value=None):
                write_checkpoint(self.path, model, at_step(1, {}), 0.0)
            with self.assertRaisesRegex(ValueError, "damaged: 0.weight holds infinity"):
                read_checkpoint(self.path, sharded(0))

        self.run_groups(work, groups=1)

    def test_the_record_of_the_course_comes_back(self):
        def work(group, rank):
            write_checkpoint(self.path, sharded(1), at_step(1, {}, {"warm_up": 1000}), since=0.0)
            return read_checkpoint(self.path, sharded(0)).course

        self.assertEqual(self.run_groups(work, groups=1), [[{"warm_up": 1000}] * 2])

    @unittest.skipIf(torch.__version__ < (2, 7), "this PyTorch refuses such groups")
    def test_each_replica_of_one_world_saves_and_resumes_or_names_the_release_that_can(self):
        def work(group, rank):
            devices = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))["shard"]
            saved, fresh = (fully_shard(network(x, 3), mesh=devices) for x in (rank // 2, -1))
            path = self.folder / str(rank // 2)
            save = mock.Mock(wraps=_checkpoint_shards.save)
            with mock.patch.object(_checkpoint_shards, "save", save):
                write_checkpoint(path, saved, at_step(1, {}), since=0.0)
            self.assertIsNot(save.call_args.kwargs["process_group"], devices.get_group())
            with mock.patch.object(torch, "__version__", "2.6.0"):
                if rank >= 2:
                    self.assertRaisesRegex(ValueError, "install 2.7", read_checkpoint, path, fresh)
            read_checkpoint(path, fresh)
            return values(fresh)

        self.assertEqual(self.run_groups(work, groups=1, workers=4), [[{0}, {0}, {1}, {1}]])

    @runs_fsdp2
    def test_a_fresh_optimizer_trains_on_like_the_saved_one(self):
        def learn(model, optimizer):
            optimizer.zero_grad()
            model(torch.arange(8.0).reshape(4, 2)).exp().sum().backward()
            optimizer.step()
            with torch.no_grad():
                model(torch.ones(4, 2))  # leaves gathered parameters in the model

        def work(group, rank):
            models = sharded(), sharded()
            saved, fresh = (torch.optim.Adam(model.parameters()) for model in models)
            self.assertIsNone(read_checkpoint(self.path, models[1]))
            learn(models[0], saved)
            state = {"adam": saved.state_dict(), **state_without_torch()}
            self.assertTrue(write_checkpoint(self.path, models[0], at_step(1, state), since=0))
            found = read_checkpoint(self.path, models[1]).state
            assert_same(found, state)
            fresh.load_state_dict(found["adam"])
            learn(models[0], saved)
            learn(models[1], fresh)
            self.assertEqual(values(models[0]), values(models[1]))

        self.run_groups(work, groups=1)

    def test_format_1_opens_with_more_ranks_and_in_plain_pytorch(self):
        def work(group, rank):
            model = sharded(0)
            version, state, *_ = read_checkpoint(FOLDER / "format_1.shards", model)
            self.assertEqual((version.step, values(model)), (7, {7}))
            assert_same(state, state_without_torch())
            self.write(8)
            plain = {"model": model.state_dict(), "step": 0}
            dcp.load(plain, checkpoint_id=self.path)
            self.assertEqual((plain["step"], values(model)), (8, {8}))

        self.run_groups(work, groups=1, workers=3)

    def test_shards_open_although_a_newer_pytorch_has_described_them_further(self):
        properties = dcp.metadata.TensorProperties
        known, finish = properties.__getstate__, dcp.FileSystemWriter.finish
        newer = mock.patch.object(properties, "__getstate__", lambda x: (*known(x), "new"))

        def work(group, rank):
            with mock.patch.object(dcp.FileSystemWriter, "finish", newer(finish)):
                self.write(3)
            self.assert_holds(3)

        self.run_groups(work, groups=1)

    def test_two_replicas_write_and_read_one_path(self):
        def work(group, rank):
            for step in range(group, 6, 2):
                self.write(step)
            self.assertFalse(self.write(1))

        self.run_groups(work, groups=2)
        self.assertEqual(len(os.listdir(self.folder)), 2)  # the link and its folder
        self.run_groups(lambda *unused: self.assert_holds(5), groups=1)

    def test_a_reader_follows_a_replacement(self):
        def work(group, rank):
            self.write(1)
            gone = [self.path.resolve()]
            self.assertTrue(self.write(0, since=time.time()))
            with mock.patch.object(_checkpoint_shards, "find_folder") as find:
                find.side_effect = [*gone, self.path.resolve()]
                self.assert_holds(0)

        self.run_groups(work, groups=1)

    def test_a_copy_without_the_link_is_replaced_and_other_folders_are_not(self):
        def work(group, rank):
            self.write(1)
            original, self.path = self.path, self.folder / "copies/model"
            on_first_rank(lambda: shutil.copytree(original, self.path))
            self.assert_holds(1)
            killed = mock.patch("os.replace", side_effect=OSError("as if killed"))
            with killed, self.assertRaises(OSError):
                self.write(2)
            self.assert_holds(1)
            self.write(3)
            self.assert_holds(3)
            self.path = self.folder
            with self.assertRaisesRegex(ValueError, "holds other files"):
                self.write(4)

        self.run_groups(work, groups=1)
        self.assertEqual(len(os.listdir(self.folder / "copies")), 2)

    def test_all_ranks_raise_if_one_has_nan_or_a_full_disk(self):
        def work(group, rank):
            self.write(1)
            model = sharded(2)
            if rank == 1:
                model.state_dict()["0.bias"].to_local().fill_(float("nan"))
            with self.assertRaisesRegex(ValueError, "0.bias holds NaN"):
                write_checkpoint(self.path, model, at_step(2, {}), since=0)
            limits = resource.getrlimit(resource.RLIMIT_FSIZE)
            if rank == 1:
                resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, limits[1]))
            try:
                with self.assertRaisesRegex(OSError, "cannot write the checkpoint"):
                    write_checkpoint(self.path, sharded(2, width=10_000), at_step(2, {}), since=0)
            finally:
                resource.setrlimit(resource.RLIMIT_FSIZE, limits)
            self.assert_holds(1)

        self.run_groups(work, groups=1)
        self.assertEqual(len(os.listdir(self.folder)), 2)

    def test_damage_and_another_model_are_refused(self):
        def work(group, rank):
            for name in "__1_0.distcp", ".metadata", "weightmesh.json":
                self.write(1)
                on_first_rank(lambda name=name: os.truncate(self.path / name, 100))
                self.assert_refused(f"damaged: its file {name} does not match")
            self.write(1)
            self.assert_refused("another model: its 0.weight has shape", width=4)
            on_first_rank((self.path / "__1_0.distcp").unlink)
            self.assert_refused("damaged: .*__1_0.distcp")
            on_first_rank(lambda: shutil.rmtree(self.path.resolve()))
            self.assert_refused("damaged: it is a link")

        self.run_groups(work, groups=1)

    def test_the_metadata_cannot_name_code(self):
        for code in os.mkdir, torch.load:
            (self.folder / ".metadata").write_bytes(pickle.dumps(code))
            with self.assertRaisesRegex(pickle.UnpicklingError, "could run code"):
                _checkpoint_shards._DataReader(self.folder).read_metadata()


class WithMesh(GroupsTest):
    def test_a_folder_without_its_base_resumes_with_other_ranks(self):
        path = self.new_folder() / "last"

        def build(value, queue):
            model = network(value, 6)
            model[0].requires_grad_(False)
            model.register_buffer("queue", torch.ones(queue))
            model._register_state_dict_hook(lambda _, x, *__: x.update(scale=torch.ones(1)))
            fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
            adam = torch.optim.Adam([{"params": model[1].parameters(), "rules": [abs]}])
            model[1].bias.grad = torch.full_like(model[1].bias, queue)
            adam.step()
            return model, adam

        def save(group, rank):
            model, adam = build(1, queue=2)
            with self.mesh(model, "r", state={"adam": adam}) as mesh:
                model[0].bias.to_local().add_(rank)  # only one rank sees a change
                mesh.save(path, frozen=False)
            return values(model), values(adam.state[model[1].bias])

        def resume(group, rank):
            other, _ = build(5, queue=0)
            with self.assertRaisesRegex(ValueError, "another base.*frozen 0.weight"):
                self.mesh(other, "r", run_id="again", resume=path)
            self.assertEqual(values(other), {5, 1})
            model, adam = build(1, queue=0)
            old = dict(adam.state[model[1].bias])
            self.mesh(model, "r", run_id="again", state={"adam": adam}, resume=path).leave()
            self.assertEqual((adam.param_groups[0]["rules"], len(model.queue)), ([abs], 2))
            return values(model), values(old)

        saved = self.run_groups(save, groups=1)[0][0]
        self.assertEqual(self.run_groups(resume, groups=1, workers=3), [[saved] * 3])

    def test_the_founder_whose_optimizer_has_counted_most_wins(self):
        def work(group, rank):
            model = sharded(group)
            adam = torch.optim.Adam(model.parameters())
            adam.state[model[0].bias]["step"] = 5 + group
            with self.mesh(model, f"r{group}", replicas_min=2) as mesh:
                mesh.step()
                return mesh.steps, values(model)

        self.assertEqual(self.run_groups(work, groups=2), [[(1, {1})] * 2] * 2)


if __name__ == "__main__":
    unittest.main()
