"""Tests that many gigabytes of state reach a replica that joins.

Such sizes exceed 32-bit counters. Join sends optimizer-like state through Mesh, and Library calls
the bulk transfer directly, with one buffer (*part*) of 30 GB. Both use a real daemon. The *donor*
is the replica that sends.
"""

import itertools
import time
import unittest

import numpy
from meshes import MeshTest, in_threads

from state import transfer_test
from state.join_faults_test import Moments
from weightmesh._native.transfer import Parts


class Join(MeshTest):
    def test_a_state_of_5_gb_arrives(self):
        """The donor's array repeats one column, so only its copy and the joiner's take room."""
        rows, own, joined = numpy.arange(625), Moments(0), Moments(0)
        own.values = numpy.broadcast_to(rows[:, None], (625, 10**6))
        models = [{"w": numpy.zeros(9, "f4")} for _ in range(2)]
        with self.mesh(models[0], "donor", state={"m": own}) as donor:
            donor.step()
            with self.meanwhile(lambda: (time.sleep(0.05), donor.step())):
                self.mesh(models[1], "joiner", state={"m": joined}, start_step=0).leave()
        self.assertEqual(joined.values.nbytes, 5 * 10**9)
        numpy.testing.assert_array_equal([joined.values.min(1), joined.values.max(1)], [rows] * 2)


class Library(transfer_test.TransferTest):
    def test_a_part_of_30_gb_arrives_in_order(self):
        """Few machines could store that, so the receiver uses one buffer again and again."""
        size, count, numbers = 10**7, 3000, []
        sent, room = numpy.zeros((2, size // 8), int)

        def source(_part):
            for k in itertools.count():
                sent[-1] = k
                yield memoryview(sent).cast("B")

        def sink(_part, _size):
            while True:
                yield memoryview(room).cast("B")
                numbers.append(room[-1])

        sides = Parts([size * count], source, sink), Parts([0], source, sink)
        in_threads(lambda k: self.meeting().run(self.options(k), sides[k]), 0, 1)
        self.assertEqual([*numbers, room[-1]], list(range(count)))


if __name__ == "__main__":
    unittest.main()
