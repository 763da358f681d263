"""Tests that a script's resume under `weightmesh run --ddp` never changes its regime in silence.

The regime says whether the outer optimizer treats a run as pretraining. Only fresh weights reveal
that, so after a resume it must come from weightmesh's record of the script's checkpoint.
"""

import shutil
import unittest

from ddp.ddp_jobs import DdpTest

# Its arguments name what it does before it trains. It prints the regime through its log.
SCRIPT = """
import logging, sys, torch

logging.basicConfig(level="INFO", stream=sys.stdout)
torch.distributed.init_process_group("gloo")
net = torch.nn.Sequential(*(torch.nn.Linear(48, 48) for _ in range(4)))
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.Adam(net.parameters(), 0.02)
if "creates_state" in sys.argv:  # as get_state_dict of torch.distributed.checkpoint does
    for each in net.parameters():
        each.grad = torch.zeros_like(each)
    optimizer.step()
if "loads_weights" in sys.argv:
    net.load_state_dict(torch.load("saved.pt")["model"])
if "loads_optimizer" in sys.argv:
    optimizer.load_state_dict(torch.load("saved.pt")["optimizer"])
for step in range(30):
    optimizer.zero_grad()
    model(torch.ones(48)).mean().backward()
    optimizer.step()
    model.eval().train()  # an average, so that the machine has synced
torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, "saved.pt")
"""
ADVICE = "give --regime pretraining"


class Resumes(DdpTest):
    def train(self, folder, *actions, options=()):
        """Returns whether the run is pretraining, and whether the user got the advice."""
        (script := self.folder / "train.py").write_text(SCRIPT)
        self.assert_ends(launch := self.ddp(*options, script, *actions, cwd=folder), 0)
        self.assertIn("regime is", launch.output())
        return "regime is pretraining" in launch.output(), ADVICE in launch.errors()

    def test_pretraining_lasts_or_the_user_is_told(self):
        home, elsewhere = self.folder / "home", self.folder / "elsewhere"
        home.mkdir()
        elsewhere.mkdir()
        resumes = "loads_weights", "loads_optimizer"
        with self.subTest("a new job whose optimizer has state"):
            self.assertEqual(self.train(home, "creates_state"), (True, False))
        with self.subTest("its own checkpoint"):
            self.assertEqual(self.train(home, *resumes), (True, False))
        with self.subTest("a checkpoint without its record"):
            shutil.copy(home / "saved.pt", elsewhere)
            self.assertEqual(self.train(elsewhere, *resumes, options=["--steps=90"]), (False, True))
        with self.subTest("only the weights, which may begin a fine-tuning"):
            self.assertEqual(self.train(home, "loads_weights"), (False, True))


if __name__ == "__main__":
    unittest.main()
