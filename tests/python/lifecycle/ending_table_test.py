"""Tests every way to end a job, for each way to train and each kind of storage.

table.py generates one test per combination. Each ends a real job of two machines, starts it again,
and checks the step and the weights from which it resumes. endings_test.py runs a subset that is
fast enough for CI.
"""

import unittest

from lifecycle import table


class Table(table.TableTest):
    preloaded = "transformers.trainer", "lightning.pytorch", "s3fs"

    def test_a_preempted_machine_does_not_end_the_others(self):
        self.way = "ddp-lightning"
        first, second = self.train()
        second.process.terminate()
        self.assert_ends(second, 0)
        self.await_step(first, 0, self.step_of(0) + 45)


table.add_cells(Table, table.all_cells())

if __name__ == "__main__":
    unittest.main()
