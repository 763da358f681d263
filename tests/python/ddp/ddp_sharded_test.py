"""`weightmesh run --ddp` with FSDP2, on two machines of two ranks.

The machines are real processes, which run sharded_scripts.py. Each supported *layout* (FSDP2, HSDP,
with tensor parallelism) must learn one model, and unsupported uses must be refused. A *resume
marker* is the file by which a stopped job finds its checkpoint again.
"""

import unittest

import torch
from ddp.ddp_jobs import NEWS, RESCUED, ForkingDdpTest
from ddp.sharded_jobs import SHARDED, ShardedTest
from weightmesh._ranks.ranks import Ranks
from weightmesh.integrations._resume_marker import ResumeMarker


class Scripts(ShardedTest, ForkingDdpTest):
    def test_all_layouts_learn_and_the_rest_is_refused(self):
        trainings = "compiled", "skips_alone", "takes_turns", "thaws", "saves_alone"
        names, ranks = ("interface", "axes", "layouts", *trainings, "wrong"), range(4)
        launch = self.ddp("--local=2", "--nproc-per-node=2", *self.python, SHARDED, *names)
        for name in ("axes", "replicate", *trainings):  # Each has its own time limit.
            self.await_note(launch, 0, name)
        self.assert_ends(launch, 0)
        lines = [x for x in launch.errors().splitlines() if RESCUED not in x]
        self.assertEqual([x for x in lines if not NEWS.search(x)], [])
        self.assertIn("cpu:gloo", *self.assert_equal_on(ranks, "interface"))
        self.assertEqual(self.assert_equal_on(ranks, "axes"), [[0, 1, 2, 3, 4]] * 2)
        self.assert_layouts_are_right(ranks)
        for name in trainings:
            self.assert_has_learned(ranks, name)
        cures = "fsdp_version: 2", "replicate degree of 2", "pipeline", "full_tensor()"
        for refusal, cure in zip(self.assert_equal_on(ranks, "refusal"), cures):
            self.assertIn(cure, refusal)

    def test_a_stop_leads_back_to_a_sharded_checkpoint_of_lightning(self):
        def marker():
            return ResumeMarker(str(self.folder), "", torch.nn.Linear(1, 1), Ranks())

        (path := self.folder / "last.ckpt").mkdir()
        (path / "meta.pt").write_text("step 8")
        (first := marker()).activate()
        first.note_checkpoint(8, str(path))
        self.assertEqual(marker().find(), str(path))


if __name__ == "__main__":
    unittest.main()
