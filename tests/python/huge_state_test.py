"""State of more than 16 GiB reaches another replica. The test makes it piece by piece."""

import unittest
from unittest import mock

import numpy

import transfer_test
from meshes import in_threads

from weightmesh._native.transfer import _Parts
from weightmesh._state.packing import STATE, Packed

PIECES = 16 * 64 + 1


class HugeState(transfer_test.TransferTest):
    def test_it_arrives_whole_and_in_order(self):
        piece = numpy.arange(2**21)  # 16 MiB
        sides = [Packed({STATE: [piece] * PIECES}), Packed({STATE: {}})]
        ends = [0]

        def write(_parts, part, offset, data):  # the library compares the checksum
            self.assertEqual((part, offset), (0, ends[-1]))
            ends.append(offset + len(data))

        with mock.patch.object(_Parts, "write", write):
            in_threads(lambda k: sides[k].transfer(self.meeting(), self.options(k)), 0, 1)
        self.assertGreater(ends[-1], PIECES * piece.nbytes)


if __name__ == "__main__":
    unittest.main()
