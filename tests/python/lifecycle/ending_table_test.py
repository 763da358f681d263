"""The whole table of table.py."""

import unittest

from lifecycle import table


class Table(table.TableTest):
    preloaded = "transformers.trainer", "lightning.pytorch", "s3fs"


table.add_cells(Table, table.all_cells())

if __name__ == "__main__":
    unittest.main()
