"""Repeats the tests of NAT, relays and failing transports (sites_test.py) with strict assertions.

Here 99 % of the requests for weights (*pulls*) must arrive in the next rounds, and no daemon may
suspect another of being dead. That needs an idle host: a daemon that is held up for a second fails
the test.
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
