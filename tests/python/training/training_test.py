"""What users do in their training loops, with weightmesh.Mesh in them."""
import copy
import threading
import unittest

import torch

from meshes import MeshTest

torch.set_num_threads(1)


def network():
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))


def data(seed, count=64):
    points = torch.rand(count, 4, generator=torch.Generator().manual_seed(seed))
    return torch.utils.data.TensorDataset(points, points.prod(1, keepdim=True))


def distance(first, second):
    pairs = zip(first.parameters(), second.parameters())
    return max(float((a - b).abs().max()) for a, b in pairs)


class Loops(MeshTest):
    def assert_train_together(self, work):
        def run(mesh, model):
            work(mesh, model)
            self.assertTrue(mesh.consensus())
            found = mesh.replicas(), mesh.status
            both.wait()  # before one of them leaves
            return found

        models, both = [network(), network()], threading.Barrier(2, timeout=60)
        self.assertEqual(self.train(models, run), [(2, "training")] * 2)
        self.assertLess(distance(*models), 1e-3)

    def test_mixed_precision_and_gradient_accumulation(self):
        def work(mesh, model):
            optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
            scaler = torch.cuda.amp.GradScaler(enabled=torch.cuda.is_available())
            if hasattr(torch.amp, "GradScaler"):  # it scales on a CPU, too; r0 skips its steps
                scale = float("inf") if mesh.replica_name == "r0" else 2.0**16
                scaler = torch.amp.GradScaler("cpu", init_scale=scale)
            loader = torch.utils.data.DataLoader(data(mesh.seed), batch_size=8)
            for k, (points, wanted) in enumerate(loader):
                with torch.autocast("cpu", dtype=torch.bfloat16):
                    loss = (model(points).float() - wanted).square().mean() / 2
                scaler.scale(loss).backward()
                if k % 2 == 1:
                    scaler.step(optimizer)
                    scaler.update()
                    optimizer.zero_grad()
                    mesh.step()

        self.assert_train_together(work)

    def test_forked_workers_load_the_data(self):
        """Their end must not look like that of the trainer."""

        def work(mesh, model):
            optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
            for _ in range(2):
                for points, wanted in torch.utils.data.DataLoader(data(mesh.seed, 8), num_workers=2):
                    optimizer.zero_grad()
                    (model(points) - wanted).square().mean().backward()
                    optimizer.step()
                    self.assertEqual(mesh.step().arrived, mesh.step().segments)

        self.assert_train_together(work)

    def test_a_process_trains_several_models(self):
        def work(mesh, model):
            other = torch.nn.Linear(2, 2)
            with self.mesh(other, mesh.replica_name, run_id="other", replicas_min=2) as second:
                for _ in range(3):
                    mesh.step()
                    second.step()
                self.assertTrue(second.consensus())
            others.append(other)

        others = []
        self.assert_train_together(work)
        self.assertLess(distance(*others), 1e-3)

    def test_a_checkpoint_goes_on_with_another_number_of_replicas(self):
        file = self.new_folder() / "model.pt"
        saved = []

        def work(mesh, model):
            mesh.step()
            self.assertTrue(mesh.consensus())
            if mesh.replica_name == "r0":
                torch.save(model.state_dict(), file)
                saved.append(copy.deepcopy(model))

        def go_on(mesh, model):
            self.assertLess(distance(model, saved[0]), 1e-6)
            mesh.step()
            model.load_state_dict(torch.load(file))  # back to the checkpoint, in the middle of the run
            return mesh.step().arrived > 0

        self.train([network(), network()], work)
        models = [network() for _ in range(3)]
        for model in models:
            model.load_state_dict(torch.load(file))
        self.assertEqual(self.train(models, go_on), [True] * 3)

    def test_a_backward_pass_through_mixed_weights_is_an_error(self):
        model = network()
        with self.mesh(model, "r") as mesh:
            loss = model(torch.rand(3, 4)).sum()
            mesh.step()
            with self.assertRaisesRegex(RuntimeError, "modified by an inplace operation"):
                loss.backward()

    def test_a_replica_that_comes_later_goes_on_where_the_others_are(self):
        class Position:
            """Where the training is in its data."""

            def __init__(self):
                self.epoch = 0

            def state_dict(self):
                return {"epoch": self.epoch}

            def load_state_dict(self, state):
                self.epoch = state["epoch"]

        position = Position()
        mesh = self.mesh(network(), "first", state={"data": position})
        position.epoch = 7
        mesh.step()
        late = Position()
        with mesh, self.meanwhile(mesh.step), self.mesh(network(), "late", state={"data": late}) as joined:
            self.assertEqual(late.epoch, 7)
            self.assertGreater(joined.steps, 0)
            self.assertNotEqual(joined.seed, mesh.seed)


if __name__ == "__main__":
    unittest.main()
