"""Tests that an optimizer's float32 master weights follow whenever Mesh replaces the parameters.

Otherwise the next optimizer step would undo a resume or a join.

A script declares its masters with Mesh(master_weights=), and may also have them in `state`. The
replicas run in this process, with a real daemon.
"""

import unittest

import torch

from meshes import MeshTest, in_threads

torch.set_num_threads(1)


class Trainer:
    """A bfloat16 model, and an optimizer that overwrites it from a master."""

    def __init__(self, value, copies_in_place=True):
        self.model = torch.nn.Linear(200, 100, bias=False).bfloat16()
        self.master = torch.empty(100, 200)
        self._copies_in_place = copies_in_place
        self.set(value)

    def set(self, value):
        self.model.weight.data.copy_(self.master.fill_(value))

    def options(self, in_state=False):
        return {"master_weights": lambda _: self.master, "state": {"o": self} if in_state else {}}

    def values(self):
        return self.model.weight.unique().tolist(), self.master.unique().tolist()

    def state_dict(self):
        return {"master": self.master}

    def load_state_dict(self, state):
        self.master = (
            self.master.copy_(state["master"]) if self._copies_in_place else state["master"]
        )


class OldMaster(Trainer):
    """A trainer whose saved state is a few steps old, like the state that a joiner receives."""

    def state_dict(self):
        return {"master": self.master - 1}


class Undeclared(MeshTest):
    def test_masters_in_an_optimizers_state_are_found_and_its_first_weights_are_not(self):
        def work(mesh, model):
            optimizer, weight = torch.optim.SGD(model.parameters(), 1), model.weight
            state = optimizer.state[weight]
            state.update(first=weight.detach().float(), wide=weight.detach().float())
            for step in range(40):
                if step > 0:  # 39 steps of 1/8 and 2/8, whose mean is 3/16
                    state["wide"] += (1 + int(mesh.replica_name[1])) / 8
                weight.data.copy_(state["wide"])
                mesh.step()
            return state["wide"].mean().item(), state["first"].mean().item()

        with self.assertNoLogs("weightmesh", "WARNING"):
            results = self.train([Trainer(1).model, Trainer(1).model], work, start_step=0)
        self.assertEqual(results[0], results[1])
        self.assertAlmostEqual(results[0][0], 1 + 39 * 3 / 16, delta=0.1)
        self.assertEqual(results[0][1], 1)


class MasterWeights(MeshTest):
    def resumed(self, in_state):
        path, saved, resumed = self.new_folder() / "last.pt", Trainer(3 + 2**-12), Trainer(1)
        with self.mesh(saved.model, "r", **saved.options(in_state)) as mesh:
            mesh.step()
            mesh.save(path)
        options = {"run_id": "again", "resume": path, **resumed.options(in_state)}
        with self.mesh(resumed.model, "r", **options) as mesh:
            mesh.step()
        return resumed.values()

    def test_a_resume_sets_masters_that_the_checkpoint_lacks(self):
        self.assertEqual(self.resumed(in_state=False), ([3], [3]))

    def test_masters_in_the_checkpoint_keep_all_their_digits(self):
        self.assertEqual(self.resumed(in_state=True), ([3], [3 + 2**-12]))

    def test_the_best_model_outlasts_the_next_step(self):
        def work(k):
            trainer = Trainer(1)
            with self.mesh(trainer.model, f"r{k}", replicas_min=2, **trainer.options()) as mesh:
                mesh.consensus()
                trainer.model.load_state_dict(Trainer(5 + k).model.state_dict())
                mesh.take_best(k)
                mesh.step()
            return trainer.values()

        self.assertEqual(in_threads(work, 0, 1), [([6], [6])] * 2)

    def test_older_masters_in_the_state_do_not_replace_the_weights_of_a_join(self):
        first, late = OldMaster(7), Trainer(1)
        mesh = self.mesh(first.model, "first", **first.options(in_state=True))
        with mesh, self.meanwhile(mesh.step):
            self.mesh(late.model, "late", **late.options(in_state=True)).leave()
        self.assertEqual(late.values(), ([7], [7]))

    def test_nor_those_of_a_rejoin(self):
        for in_place in True, False:
            young, trained = Trainer(1, in_place), OldMaster(7)
            run_id = f"run-{in_place}"
            more = {"run_id": run_id, "start_step": 10**9, **trained.options(in_state=True)}
            first = self.mesh(young.model, "young", run_id=run_id, **young.options(in_state=True))
            with self.subTest(in_place), first:
                first.step()
                with self.mesh(trained.model, "trained", **more) as late, self.meanwhile(late.step):
                    self.repeat(first.step, until=lambda done: done.rejoined)
                    first.leave()
                self.assertEqual(young.values(), ([7], [7]))


if __name__ == "__main__":
    unittest.main()
