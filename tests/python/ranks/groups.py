"""Groups of processes for tests, each a world of torch.distributed's gloo."""
import contextlib
import multiprocessing
import os
import traceback
import unittest
from unittest import mock

import torch
import torch.distributed as dist

from meshes import MeshTest

with contextlib.suppress(ImportError):
    import torch._dynamo  # an optimizer needs it, and it takes seconds: so do it before the forks

os.environ["GLOO_SOCKET_IFNAME"] = "lo"

runs_fsdp2 = unittest.skipUnless(
    hasattr(torch.cpu.Stream, "record_event"), "this PyTorch cannot run FSDP2 on a CPU"
)


def steps_with_messages(mesh, steps):
    """Takes so many steps. Returns those in which this rank has called other ranks."""
    found = []
    with contextlib.ExitStack() as patches:
        names = "all_gather_object", "all_reduce", "broadcast", "broadcast_object_list"
        calls = [patches.enter_context(mock.patch.object(dist, k, wraps=getattr(dist, k))) for k in names]
        for _ in range(steps):
            before = sum(call.call_count for call in calls)
            mesh.step()
            if sum(call.call_count for call in calls) > before:
                found.append(mesh.steps)
    return found


def wait_for_wishes(seconds):
    """A patch. A rank that has asked to stop waits so long for the same wish of the others."""
    return mock.patch("weightmesh._ranks.process_group._STOP_WAIT_SECONDS", seconds)


class GroupsTest(MeshTest):
    def setUp(self):
        super().setUp()
        self.enterContext(wait_for_wishes(0))

    def run_groups(self, work, groups, workers=2, backend="gloo"):
        """Runs work(group, rank) in a process for each worker. Returns the results by group."""
        folder = self.new_folder()
        context = multiprocessing.get_context("fork")

        def run(group, rank, pipe):
            try:
                torch.set_num_threads(1)
                if workers > 1:
                    store = f"file://{folder}/{group}"
                    dist.init_process_group(backend, store, rank=rank, world_size=workers)
                pipe.send(work(group, rank))
            except BaseException as error:  # the test shows it
                traceback.print_exc()
                pipe.send(error)

        pipes = {}
        for group in range(groups):
            for rank in range(workers):
                pipes[group, rank], end = context.Pipe()
                process = context.Process(target=run, args=(group, rank, end))
                process.start()
                self.addCleanup(process.join)
                self.addCleanup(process.kill)
                end.close()
        results = {place: pipe.recv() for place, pipe in pipes.items()}
        errors = [result for result in results.values() if isinstance(result, BaseException)]
        if errors:
            raise errors[0]
        return [[results[group, rank] for rank in range(workers)] for group in range(groups)]
