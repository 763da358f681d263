"""`weightmesh run --ddp` with a script's own loop, when the first machine is lost for good."""

import os
import unittest

from ddp.ddp_jobs import PLAIN, RESCUED, DdpTest
from launcher.jobs import JOB_IS_OVER
from launcher.launches import eventually


class LostMachine(DdpTest):
    def test_the_others_outlive_rank_0_and_keep_the_model(self):
        first, second, third = (self.machine(k, PLAIN, "lasts") for k in range(3))
        self.await_note(first, 0, "sum", 3)
        first.kill()
        second.says("rank 0 is lost")
        eventually((self.folder / "disk1" / RESCUED).exists, second.__str__)
        self.assert_ends(self.machine(0, PLAIN, "lasts"), JOB_IS_OVER, "own option to resume")
        self.assertEqual(len(self.notes(0, "variables")), 1)
        (self.folder / "end").touch()
        for launch in second, third:
            self.assert_ends(launch, 0, "were estimates, because ranks were absent: all_reduce at")
            self.assertEqual(launch.errors().count("is an estimate without rank 0"), 1)
        self.assertEqual(list(dict.fromkeys(self.assert_equal_on([1, 2], "sum"))), [111, 120])
        self.assertEqual(self.assert_equal_on([1, 2], "last"), [self.saved(f"disk1/{RESCUED}")])
        self.assertEqual(os.listdir(self.folder / "disk2"), [])


if __name__ == "__main__":
    unittest.main()
