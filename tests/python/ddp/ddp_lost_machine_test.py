"""Tests that a plain DDP script under `weightmesh run --ddp --keep-going` outlives rank 0.

Three real launchers run it, and the first is killed. The others must train on, with *estimates* in
place of exact all-reduce results. Only rank 0 would have saved the model, so rank 1 must write it
to the file RESCUED, and both must fail. The lost machine may not come back.

The script records its all-reduce results as the notes "sum", and its final model's checksum as
"last". It ends when the file `end` exists.
"""

import os
import unittest

from ddp.ddp_jobs import PLAIN, RESCUED, DdpTest
from launcher.jobs import JOB_IS_OVER
from launcher.launches import eventually


class LostMachine(DdpTest):
    def test_the_others_outlive_rank_0_and_keep_the_model(self):
        first, second, third = (self.machine(k, "--keep-going", PLAIN, "lasts") for k in range(3))
        self.await_note(first, 0, "sum", 3)
        first.kill()
        second.says("rank 0 is lost")
        eventually((self.folder / "disk1" / RESCUED).exists, second.__str__)
        self.assert_ends(self.machine(0, PLAIN, "lasts"), JOB_IS_OVER, "own option to resume")
        self.assertEqual(len(self.notes(0, "variables")), 1)
        (self.folder / "end").touch()
        for launch in second, third:
            self.assert_ends(launch, 1, "were estimates, because ranks were absent: all_reduce at")
            self.assertRegex(launch.errors(), r"\(rank 0\) is lost.*The script's own files lack")
            self.assertEqual(launch.errors().count("is an estimate without rank 0"), 1)
        # Each rank adds 10**RANK. After the loss, the others' 110 is scaled to three ranks.
        self.assertEqual(list(dict.fromkeys(self.assert_equal_on([1, 2], "sum"))), [111, 165])
        self.assertEqual(self.assert_equal_on([1, 2], "last"), [self.saved(f"disk1/{RESCUED}")])
        self.assertEqual(os.listdir(self.folder / "disk2"), [])


if __name__ == "__main__":
    unittest.main()
