"""Tests that a job resumes correctly after two ways of ending it.

Each *cell* names an ending, a way to train and a kind of storage:
- an operator stops a plain DDP script at its next save, on local disks
- a Mesh script gets SIGTERM while its shared folder refuses writes

table.py runs the cells with real launchers. ending_table_test.py runs all cells, outside CI.
"""

import unittest

from lifecycle import table


class Cells(table.TableTest):
    pass


table.add_cells(
    Cells, [("stop_at_next_save", "ddp-plain", "local"), ("refused_sigterm", "mesh", "shared")]
)

if __name__ == "__main__":
    unittest.main()
