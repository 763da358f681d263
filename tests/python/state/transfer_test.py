"""Tests the library's bulk transfer of state, between replicas on threads with real daemons.

A transfer copies numbered *parts* (buffers) from the highest-ranked replica, the *winner*, to those
whose parts differ. The bytes pass through a *window* of shared memory. The field `meeting` is the
id that all participants share, and `patience_ms` is how long they wait for each other. A *cure* is
the part of a message that says what to change.
"""

import json
import random
import struct
import unittest
from unittest import mock

import numpy

from meshes import SECONDS_MAX, MeshTest, in_threads

from weightmesh._native.transfer import (
    InvalidTransfer,
    Parts,
    Transfer,
    TransferError,
)
from weightmesh._values.packing import STATE, Packed
from weightmesh._native import declarations as c


class TransferTest(MeshTest):
    def options(self, k, daemon=None):
        socket = (daemon or self.daemon).socket.encode()
        return c.Options(socket_path=socket, run_id=b"run", replica_name=b"r%d" % k)

    def meeting(self, **fields):
        return Transfer(
            **{"meeting": 1, "replicas": 2, "patience_ms": 1000 * SECONDS_MAX, **fields}
        )

    def take_part(self, k, parts, wants=lambda _: True, daemon=None, read=None, **fields):
        """Joins a transfer as replica k, which holds `parts`.

        Returns the parts that it has received.
        """
        read = read or (lambda part: iter([memoryview(parts[part])]))
        received = {}

        def sink(part, size):
            if not wants(part):
                return None
            received[part] = bytearray(size)
            return iter([memoryview(received[part])])

        sizes = list(map(len, parts))
        self.meeting(**fields).run(self.options(k, daemon), Parts(sizes, read, sink))
        return received

    def copy(self, k, packed, takes_state=True):
        self.meeting().run(self.options(k), packed.parts(takes_state))
        return packed.received()


class Bytes(TransferTest):
    def test_each_replica_gets_the_parts_that_differ_through_many_windows(self):
        other = self.start_daemon(f"--seed={self.daemon.address}")
        some, nan = random.Random(1).randbytes, b"\xff" * 4001
        won = [some(2501), b"", nan, some(1), some(3000), some(999)]
        states = [
            [b"", b"gone", nan, won[3], won[4][:-1] + b"?", won[5]],
            won,
            [won[0] + b"+", b"", nan[1:], some(1), won[4], b"unwanted"],
        ]

        def work(k):
            fields = {"replicas": 3, "rank": [0, 7, 7][k], "window_bytes": 2000}
            return self.take_part(
                k, states[k], lambda part: part != 5, other if k else None, **fields
            )

        wanted = [{part: won[part] for part in parts} for parts in ((0, 1, 4), (), (0, 2, 3))]
        self.assertEqual(in_threads(work, 0, 1, 2), wanted)

    def test_parts_that_are_equal_or_unwanted_are_not_read_for_a_window(self):
        def work(k):
            parts = [b"equal", b"unwanted %d" % k, b"differs %d" % k]
            read = mock.Mock(side_effect=lambda part: iter([memoryview(parts[part])]))
            self.take_part(k, parts, lambda part: part != 1, read=read)
            return [call.args[0] for call in read.call_args_list]

        self.assertEqual(in_threads(work, 0, 1), [[0, 1, 2, 2], [0, 1, 2]])

    def test_a_part_that_changes_on_its_way_is_not_taken(self):
        versions = iter([b"first", b"later"])

        def work(k):
            with self.assertRaisesRegex(TransferError, "part 0 of the state has changed") as caught:
                self.take_part(k, [b"" if k else b"first"], read=lambda _: iter([next(versions)]))
            return type(caught.exception)

        self.assertEqual(in_threads(work, 0, 1), [InvalidTransfer, TransferError])

    def test_an_error_of_a_callback_ends_the_call_and_is_raised(self):
        def work(k):
            with self.assertRaisesRegex(OSError, "no disk"):
                self.take_part(k, [b"a"], read=mock.Mock(side_effect=OSError("no disk")))

        in_threads(work, 0, 1)

    def test_it_fails_if_nobody_comes(self):
        with self.assertRaisesRegex(TransferError, "1 of 2.*update all trainers"):
            self.take_part(0, [b"a"], patience_ms=100)

    def test_wrong_arguments_are_named(self):
        wrong = ("meeting", 0), ("replicas", 1), ("window_bytes", 6), ("rank", 2**62)
        for name, value in (*wrong, ("window_bytes", 2**31), ("patience_ms", 2**60)):
            with self.subTest(name), self.assertRaisesRegex(TransferError, f"transfer.{name} is"):
                self.take_part(0, [b"a"], **{name: value})
        for sizes, text in ([], "parts is 0"), ([0] * 4097, "parts is 4097"), ([2**49], "sizes"):
            with self.subTest(text), self.assertRaisesRegex(TransferError, text):
                self.meeting().run(self.options(0), Parts(sizes, None, None))


class Values(TransferTest):
    def test_names_that_the_winner_lacks_are_none_and_the_state_can_be_refused(self):
        view = numpy.arange(12).reshape(3, 4).T
        values = [{"a": view, "same": 1, STATE: 5}, {"a": 0, "same": 1, "mine": 2, STATE: 6}]

        def work(k):
            return self.copy(k, Packed(values[k]), takes_state=False)

        won, received = in_threads(work, 0, 1)
        self.assertEqual(received.pop("a").tolist(), view.tolist())
        self.assertEqual((won, received), ({}, {"mine": None}))

    def test_a_snapshot_keeps_the_values_of_its_time(self):
        array = numpy.zeros(3)
        sides = [Packed({"a": array}, may_change=["a"]), Packed({})]
        array += 1
        found = in_threads(lambda k: self.copy(k, sides[k]), 0, 1)
        self.assertEqual(found[1]["a"].tolist(), [0] * 3)

    def test_arrays_of_objects_and_sizes_without_their_bytes_are_refused(self):
        for description, cause in (["O", [1]], "type O"), (["f4", [2**40]], "cut short"):
            text = json.dumps(["list", ["a", ["attached", [False, *description]]]]).encode()
            part = bytearray(struct.pack("<Q", len(text)) + text + bytes(8))
            parts, window = Packed({}).parts(), numpy.frombuffer(part, "u1")
            with self.subTest(cause), self.assertRaisesRegex(ValueError, cause):
                parts.wants(1, len(part))
                parts.copy(
                    reads=False, part=1, offset=0, address=window.ctypes.data, size=len(part)
                )
                raise parts.error


if __name__ == "__main__":
    unittest.main()
