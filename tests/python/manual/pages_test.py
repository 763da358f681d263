"""Tests `missing_lines`, by which the manual's tests compare a page's sample output with a run's.

Numbers, ids, units and spacing vary between runs, and must be tolerated. Any other difference means
that the page is out of date, and must be reported.
"""

import unittest

from manual.pages import missing_lines

OUTPUT = "node 07d20cd2 at 10.0.0.1:7473   is dead after 1.5 s, in step 12\n"


class MissingLines(unittest.TestCase):
    def test_numbers_ids_units_and_spaces_may_differ(self):
        for shown in (
            "node ff5011a4 at 10.0.0.1:7473 is dead after 20 ms, in step 3",
            "node ... is dead...",
        ):
            self.assertEqual(missing_lines(shown, OUTPUT), [])

    def test_words_addresses_and_the_ends_of_a_line_may_not(self):
        for shown in (
            "node ... is alive ...",
            "node ... 10.0.0.2:7473 ...",
            "node ... is dead",
            "at 10.0.0.1:7473 ...",
        ):
            self.assertEqual(missing_lines(shown, OUTPUT), [shown])


if __name__ == "__main__":
    unittest.main()
