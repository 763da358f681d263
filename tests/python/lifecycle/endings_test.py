"""Runs the cases of table.py that are fast enough for CI. ending_table_test.py runs all of them."""

import unittest

from lifecycle import table


class Cells(table.TableTest):
    pass


table.add_cells(
    Cells, [("stop_at_next_save", "ddp-plain", "local"), ("refused_sigterm", "mesh", "shared")]
)

if __name__ == "__main__":
    unittest.main()
