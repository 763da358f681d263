"""The cases of sites_test.py, in which no pull is lost, and no daemon is suspected.

A machine that holds a daemon up for a second fails this test.
"""

from networks import sites_test


class Strict:
    def assert_all_arrives(self, training, rounds=20):
        self.assertGreaterEqual(training.share_of_next(rounds), 0.99, self.logs())

    def assert_no_suspicion(self, words, log):
        self.assertNotIn(words, log)


class Translation(Strict, sites_test.Translation):
    pass


class Paths(Strict, sites_test.Paths):
    pass
