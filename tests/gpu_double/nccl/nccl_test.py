"""Tests the mock NCCL through its C interface, without PyTorch. Each rank is a forked process.

Other tests rely on this mock to run NCCL jobs without GPUs. So it must compute correct results, be
asynchronous like the real library, and end the process when it is misused.
"""

import ctypes
import multiprocessing
import os
import signal
import struct
import tempfile
import unittest
from ctypes import byref, c_int, c_size_t, c_void_p

FORK = multiprocessing.get_context("fork")
DEADLINE_SECONDS = 60
# The exit code with which the mock ends a process that misuses it.
STRICT_EXIT = 88
REMOTE_ERROR = 6  # ncclRemoteError
NOT_READY = 600  # cudaErrorNotReady
SUM, PRODUCT, MAX, MIN, AVERAGE = range(5)
FORMATS = "bBiIqQefdH"  # the `struct` format of each NCCL data type; bfloat16 is given as its bits
INT32, FLOAT32, BFLOAT16 = 2, 7, 9
LARGE = 200_000  # So many values do not fit into a socket's buffer.

os.environ.update(WEIGHTMESH_GPU_DOUBLE_DEVICES="3", WEIGHTMESH_GPU_DOUBLE_REPORT=os.devnull)
for name in "libcuda.so.1", "libgpu_double_nccl.so":
    library = ctypes.CDLL(f"{os.environ['WEIGHTMESH_BUILD']}/gpu_double/{name}")


class UniqueId(ctypes.Structure):
    _fields_ = [("text", ctypes.c_char * 128)]


class Buffer:
    """Values on the current GPU."""

    def __init__(self, values, dtype=FLOAT32):
        self._format, self.address = f"{len(values)}{FORMATS[dtype]}", c_void_p()
        data = struct.pack(self._format, *values)
        assert library.cudaMalloc(byref(self.address), c_size_t(len(data))) == 0
        assert library.cudaMemcpyAsync(self.address, data, c_size_t(len(data)), 0, None) == 0

    def read(self):
        data = ctypes.create_string_buffer(struct.calcsize(self._format))
        assert library.cudaMemcpyAsync(data, self.address, c_size_t(len(data)), 0, None) == 0
        return list(struct.unpack(self._format, data))


def start(comm, function, values, *options, dtype=FLOAT32, outputs=None, stream=None):
    """Queues a collective, and returns its output buffer.

    `options` are the reduction and then the root, as far as nccl<function> takes them. `outputs`
    is the number of values in the result, if that differs from the input.
    """
    outputs = outputs or len(values)
    source, target = Buffer(values, dtype), Buffer([0] * outputs, dtype)
    arguments = source.address, target.address, c_size_t(min(len(values), outputs)), dtype
    assert getattr(library, f"nccl{function}")(*arguments, *options, comm, stream) == 0
    return target


def call(*arguments, **named):
    return start(*arguments, **named).read()


class Nccl(unittest.TestCase):
    def run_ranks(self, work, gpus=(0, 1), code=0):
        """Runs work(comm, rank) on each GPU, checks the exit codes, and returns standard error."""

        def main(rank):
            signal.alarm(DEADLINE_SECONDS)
            os.dup2(errors.fileno(), 2)
            library.cudaSetDevice(gpus[rank])
            assert library.ncclCommInitRank(byref(comm := c_void_p()), len(gpus), unique, rank) == 0
            work(comm, rank)
            library.ncclCommDestroy(comm)

        library.ncclGetUniqueId(byref(unique := UniqueId()))
        with tempfile.TemporaryFile("a+") as errors:
            ranks = [FORK.Process(target=main, args=[rank]) for rank in range(len(gpus))]
            for rank in ranks:
                rank.start()
            for rank in ranks:
                rank.join()
            errors.seek(0)
            text = errors.read()
        self.assertEqual([rank.exitcode for rank in ranks], [code] * len(gpus), text)
        return text

    def test_results_of_collectives(self):
        def work(comm, rank):
            own = [rank, 10 + rank, 20 + rank]
            same = self.assertEqual
            same(call(comm, "Broadcast", own, 2), [2, 12, 22])
            same(call(comm, "Reduce", own, SUM, 1), [3, 33, 63] if rank == 1 else [0, 0, 0])
            same(call(comm, "ReduceScatter", own, AVERAGE, outputs=1), [10 * rank + 1])
            same(call(comm, "AllGather", own[:2], outputs=6), [0, 10, 1, 11, 2, 12])
            same(call(comm, "Gather", [rank], 1, outputs=3), [0, 1, 2] if rank == 1 else [0, 0, 0])
            same(call(comm, "Scatter", own, 2, outputs=1), [10 * rank + 2])
            same(set(call(comm, "AllReduce", [rank] * LARGE, SUM)), {3})
            for dtype in range(BFLOAT16):
                for op, wanted in {SUM: 9, PRODUCT: 24, MAX: 4, MIN: 2, AVERAGE: 3}.items():
                    same(call(comm, "AllReduce", [rank + 2], op, dtype=dtype), [wanted])
            one, three = 0x3F80, 0x4040
            same(call(comm, "AllReduce", [one], SUM, dtype=BFLOAT16), [three])

        self.run_ranks(work, gpus=range(3))

    def test_the_sends_and_receives_of_a_group_progress_together(self):
        def work(comm, rank):
            sent, received = Buffer([rank] * LARGE), Buffer([-1] * LARGE)
            library.ncclGroupStart()
            library.ncclSend(sent.address, c_size_t(LARGE), FLOAT32, (rank + 1) % 3, comm, None)
            library.ncclRecv(received.address, c_size_t(LARGE), FLOAT32, (rank + 2) % 3, comm, None)
            library.ncclGroupEnd()
            self.assertEqual(set(received.read()), {(rank + 2) % 3})

        self.run_ranks(work, gpus=range(3))

    def test_a_split_orders_its_members_by_key(self):
        def work(comm, rank):
            color = -1 if rank == 1 else 5
            library.ncclCommSplit(comm, color, -rank, byref(child := c_void_p()), None)
            if rank == 1:
                self.assertIsNone(child.value)
            else:
                self.assertEqual(call(child, "AllGather", [rank], outputs=2), [2, 0])

        self.run_ranks(work, gpus=range(3))

    def test_streams_and_events_wait_for_a_collective(self):
        queried = FORK.Event()

        def work(comm, rank):
            library.cudaStreamCreateWithPriority(byref(stream := c_void_p()), 1, 0)
            library.cudaEventCreateWithFlags(byref(event := c_void_p()), 0)
            if rank == 1:
                queried.wait()
            output = start(comm, "AllReduce", [1], SUM, stream=stream)
            library.cudaEventRecord(event, stream)
            self.assertEqual(library.cudaStreamQuery(None), 0)
            library.cudaStreamWaitEvent(None, event, 0)
            if rank == 0:
                states = library.cudaEventQuery(event), library.cudaStreamQuery(None)
                queried.set()
                self.assertEqual(states, (NOT_READY, NOT_READY))
            self.assertEqual(output.read(), [2])
            self.assertEqual(library.cudaEventQuery(event), 0)

        self.run_ranks(work)

    def test_the_root_of_small_broadcasts_runs_ahead(self):
        sent = FORK.Event()

        def work(comm, rank):
            if rank == 1:
                sent.wait()
            self.assertEqual(call(comm, "Broadcast", [7 + rank], 0), [7])
            sent.set()
            buffer = Buffer([rank])
            for _ in range(1000):  # The root must read the other rank's calls in between.
                library.ncclBcast(buffer.address, c_size_t(1), FLOAT32, 0, comm, None)
            self.assertEqual(buffer.read(), [0])

        self.run_ranks(work)

    def test_different_calls_end_the_ranks(self):
        types = INT32, FLOAT32
        cases = {
            "function": lambda comm, rank: call(comm, ["AllReduce", "Broadcast"][rank], [1], 0),
            "count": lambda comm, rank: call(comm, "AllReduce", [1] * (1 + rank), SUM),
            "type": lambda comm, rank: call(comm, "AllReduce", [1], SUM, dtype=types[rank]),
            "reduction": lambda comm, rank: call(comm, "AllReduce", [1], [SUM, MAX][rank]),
            "no root": lambda comm, rank: call(comm, "Broadcast", [1], 1 - rank),
            "two roots": lambda comm, rank: call(comm, "Broadcast", [1], rank),
            "two large roots": lambda comm, rank: call(comm, "Broadcast", [1] * LARGE, rank),
        }
        for difference, work in cases.items():
            with self.subTest(difference):
                text = self.run_ranks(work, code=STRICT_EXIT)
                self.assertRegex(text, r"rank 0 calls (nccl.*\)), but rank 1 calls (?!\1)nccl")

    def test_a_wrong_gpu_ends_the_ranks(self):
        def work(comm, rank):
            library.cudaSetDevice(2)
            call(comm, "AllReduce", [1], SUM)

        self.assertIn("not on the communicator's GPU", self.run_ranks(work, code=STRICT_EXIT))
        self.assertIn("the same GPU", self.run_ranks(work, gpus=(1, 1), code=STRICT_EXIT))

    def test_a_rank_that_has_ended_is_a_remote_error(self):
        def work(comm, rank):
            if rank == 0:
                call(comm, "AllReduce", [1], SUM)
                library.ncclCommGetAsyncError(comm, byref(error := c_int()))
                self.assertEqual(error.value, REMOTE_ERROR)

        self.run_ranks(work)


if __name__ == "__main__":
    unittest.main()
