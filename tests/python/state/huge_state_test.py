"""Huge state reaches another replica. The sender makes it piece by piece."""

import unittest
from unittest import mock

import numpy

from state import transfer_test
from meshes import in_threads

from weightmesh._native.transfer import _Parts
from weightmesh._state.packing import STATE, Packed

PIECES = 16 * 64 + 1


class HugeState(transfer_test.TransferTest):
    def test_the_receiver_stores_more_than_4_gib(self):
        size, count = 2**24, 257

        def pieces(_part):
            return (memoryview(numpy.full(size // 8, k)).cast("B") for k in range(count))

        def work(k):
            sizes = [0 if k else size * count]
            return self.meeting().run(self.options(k), sizes, pieces, lambda _: True)

        rows = numpy.frombuffer(in_threads(work, 0, 1)[1][0], int).reshape(count, size // 8)
        self.assertEqual([rows.min(1).tolist(), rows.max(1).tolist()], [list(range(count))] * 2)

    def test_the_first_window_does_not_wait_for_the_memory_of_all(self):
        parts = _Parts(None, lambda _: True)
        parts.wants(0, 2**48, None)
        parts.write(0, 0, memoryview(b"first"))
        self.assertEqual(parts.received, {0: b"first"})

    def test_the_library_delivers_more_than_16_gib_in_order(self):
        """Few machines could store that, so this receiver only counts."""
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
