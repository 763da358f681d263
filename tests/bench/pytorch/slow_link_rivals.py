"""Trains the task of slow_link.py without weightmesh: by DDP, PowerSGD or torchft's DiLoCo.

slow_link.py is the benchmark that compares training methods on slow links. Each method gets the
same wall-clock time, and its learning rate follows the clock. Each rank is a forked process in its
own network namespace, and a sleep stands for the GPU. The *lighthouse* is torchft's coordinator.
"""

from __future__ import annotations

import ctypes
import datetime
import itertools
import multiprocessing
import multiprocessing.connection
import os
import signal
import socket
import time
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from machines import address
from slow_link_network import HUB_ADDRESS, Network
from slow_link_task import LEARNING_RATE, Task, Workload, schedule, sleep_until
from torch.distributed.algorithms.ddp_comm_hooks import (
    debugging_hooks,
    default_hooks,
    powerSGD_hook,
)

LIGHTHOUSE_PORT = 29510
_PATIENCE = datetime.timedelta(minutes=5)
_FORK = multiprocessing.get_context("fork")


@dataclass(frozen=True)
class Settings:
    rate: float = LEARNING_RATE
    batches: int = 1  # the batches whose gradients are accumulated in a step
    wire_bits: int = 32  # DDP and PowerSGD: 32 or 16
    link_clock: int = 0  # 1: time is computed from bytes sent, so busy cores cost nothing
    rank: int = 1  # the rank of PowerSGD's approximation
    local_steps: int = 200  # this and the rest are for DiLoCo
    outer_rate: float = 0.7
    outer_momentum: float = 0.9
    fragments: int = 1  # with more than one, they travel while the machines compute
    alpha: float = 0.0  # the share of its own weights that a machine keeps in an outer step


def without_link(workload: Workload, settings: Settings, rank: int | None) -> dict[str, Any]:
    """Trains without a network: as one machine, or with `rank` None on all machines' batches.

    Nothing waits, so the times are computed from the steps.
    """
    task = Task(workload, settings.rate)
    steps = workload.steps // settings.batches
    for step in range(steps):
        task.backward(step, rank, settings.batches)
        task.optimizer.param_groups[0]["lr"] = settings.rate * schedule(step / steps)
        task.optimizer.step()
        task.snapshot_if_due(workload.seconds * (step + 1) / steps)
    figures = {"loss": task.test_loss(task.weights()), "steps": steps, "seconds": workload.seconds}
    return {**figures, "curve": task.curve(task.snapshots)}


def torchft_manager(model: torch.nn.Module, rank: int, count: int, lighthouse: str) -> Any:
    """Returns when all `count` machines have come. Their first weights must be equal."""
    import torchft

    socket.gethostname = lambda: address(rank)  # the namespaces share one host name
    store = dist.TCPStore(address(rank), 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=_PATIENCE),
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=count,
        use_async_quorum=False,
        init_sync=False,
        timeout=_PATIENCE,
        quorum_timeout=_PATIENCE,
        heartbeat_interval=datetime.timedelta(seconds=2),  # the default would load the link
        replica_id=f"r{rank:02}",
        rank=0,
        world_size=1,
        hostname=address(rank),
        store_addr=address(rank),
        store_port=store.port,
        lighthouse_addr=f"http://{lighthouse}:{LIGHTHOUSE_PORT}",
    )
    manager.kept_store = store
    manager.start_quorum()
    return manager


class Race:
    """One run of "ddp", "powersgd" or "diloco". The clock starts when all ranks are connected."""

    def __init__(self, method: str, workload: Workload, settings: Settings) -> None:
        self._method = method
        self._workload = workload
        self._settings = settings
        self._task = Task(workload, settings.rate)
        self._network = Network([self._task.mbit] * workload.machines)
        self._barrier = _FORK.Barrier(workload.machines)
        self._progress = _FORK.Array("d", workload.steps + 1)
        self._manager: Any = None

    def run(self) -> dict[str, Any]:
        """Runs all ranks.

        The reported loss is that of their mean model, which is not charged any time.
        """
        task, ranks = self._task, range(self._workload.machines)
        with self._network as network:
            self._run_processes()
            sent = sum(map(network.sent_bytes, ranks)) / len(ranks)
            results = [torch.load(network.folder / f"result-{k}") for k in ranks]
        mean = torch.stack([each["weights"] for each in results]).mean(0)
        first = results[0]
        seconds = first["seconds"]
        return {
            "loss": task.test_loss(mean),
            "steps": first["steps"],
            "seconds": round(seconds, 1),
            "link_busy": round(8e-6 * sent / seconds / task.mbit, 2),
            "core_wait": round(sum(each["wait"] for each in results) / len(ranks), 3),
            "curve": task.curve([*first["snapshots"], (seconds, mean)]),
        }

    def _run_processes(self) -> None:
        count = self._workload.machines
        processes = [_FORK.Process(target=self._train, args=[k]) for k in range(count)]
        if self._method == "diloco":
            __import__("torchft.local_sgd")  # once for all ranks
            processes.insert(0, _FORK.Process(target=self._serve_lighthouse))
        try:
            for process in processes:
                process.start()
            # A rank ends well only after all have written their results.
            ended = multiprocessing.connection.wait([each.sentinel for each in processes])
            first = next(each for each in processes if each.sentinel in ended)
            first.join()
            if first.exitcode:
                raise RuntimeError(f"a process of {self._method} has failed")
        finally:
            for child in _FORK.active_children():
                child.kill()
                child.join()

    def _serve_lighthouse(self) -> None:
        from torchft.coordination import LighthouseServer

        self._network.enter(None)
        bind = f"{HUB_ADDRESS}:{LIGHTHOUSE_PORT}"
        _kept = LighthouseServer(bind, self._workload.machines, heartbeat_timeout_ms=60_000)
        signal.pause()

    def _train(self, rank: int) -> None:
        task, settings, step_seconds = self._task, self._settings, self._workload.step_seconds
        self._network.enter(rank)
        os.setsid()  # Linux shares the cores among sessions, and each launcher has one, too
        _keep_freed_memory()
        os.environ["GLOO_SOCKET_IFNAME"] = "wire"
        if self._method == "diloco":
            self._use_diloco(rank)
        else:
            self._use_ddp(rank)
        self._barrier.wait()
        real_began, waited = time.monotonic(), _core_wait_seconds()
        began = self._clock(0)
        for step in itertools.count():
            # The exchange may overlap with the whole of the last batch.
            time.sleep((settings.batches - 1) * step_seconds)
            due = time.monotonic() + step_seconds
            task.backward(step, rank, settings.batches)
            seconds = self._clock(step + 1) - began
            progress = self._common_progress(step, seconds)
            task.optimizer.param_groups[0]["lr"] = settings.rate * schedule(progress)
            task.optimizer.step()
            if rank == 0:
                task.snapshot_if_due(self._clock(step + 1) - began)
            if progress >= 1:
                break
            sleep_until(due)
        result = {
            "seconds": self._clock(step + 1) - began,
            "steps": step + 1,
            "wait": (_core_wait_seconds() - waited) / (time.monotonic() - real_began),
            "weights": task.weights(),
            "snapshots": task.snapshots,
        }
        exchanges = (step + 1) * settings.fragments // settings.local_steps
        if self._manager and self._manager.current_step() != exchanges:
            raise RuntimeError("torchft has dropped an exchange")
        torch.save(result, self._network.folder / f"result-{rank}")
        self._barrier.wait()
        os._exit(0)  # a fragment may still be on its way

    def _clock(self, steps: int) -> float:
        """Returns the time in seconds. With `link_clock` it is computed from steps and bytes."""
        if not self._settings.link_clock:
            return time.monotonic()
        counters = Path("/proc/self/net/dev").read_text().partition("wire:")[2].split()
        sent_bytes = int(counters[8])
        link_seconds = 8e-6 * sent_bytes / self._task.mbit
        batch_seconds = steps * self._workload.step_seconds  # for one batch of each step
        # The exchange overlaps only with the last batch of a step.
        return (self._settings.batches - 1) * batch_seconds + max(batch_seconds, link_seconds)

    def _common_progress(self, step: int, seconds: float) -> float:
        """Returns the fraction of the time that has passed, equal on all ranks for one step.

        DDP needs equal learning rates, so the first rank to reach a step reads the clock for all.
        """
        with self._progress.get_lock():
            if not self._progress[step]:
                self._progress[step] = seconds / self._workload.seconds
            return float(self._progress[step])

    def _use_ddp(self, rank: int) -> None:
        task, count = self._task, self._workload.machines
        store = f"file://{self._network.folder}/store"
        dist.init_process_group("gloo", store, _PATIENCE, world_size=count, rank=rank)
        # One bucket needs the fewest messages.
        ddp = torch.nn.parallel.DistributedDataParallel(
            task.model, init_sync=False, bucket_cap_mb=100, gradient_as_bucket_view=True
        )
        task.model = ddp
        state = None
        hook: Any = debugging_hooks.noop_hook
        ddp.register_comm_hook(None, lambda _, bucket: hook(state, bucket))
        # PowerSGD cannot begin until DDP has rebuilt its buckets. Two dry passes do that.
        for _ in range(2):
            task.backward(0, rank)
        hook = default_hooks.allreduce_hook
        if self._method == "powersgd":
            hook = powerSGD_hook.powerSGD_hook
            state = powerSGD_hook.PowerSGDState(None, self._settings.rank, start_powerSGD_iter=2)
            state.iter = 2
        if self._settings.wire_bits == 16:
            _all_reduce_in_bf16()

    def _use_diloco(self, rank: int) -> None:
        from torchft.local_sgd import DiLoCo

        task, settings = self._task, self._settings
        # torchft's fragments are whole tensors, and one tensor has most of this model. So the
        # weights become views of one vector, and torchft gets equal parts of it.
        vector = task.weights()
        torch.nn.utils.vector_to_parameters(vector, task.model.parameters())
        fragments = [torch.nn.ParameterList([part]) for part in vector.chunk(settings.fragments)]
        outer = settings.outer_rate, settings.outer_momentum
        longest_delay = settings.local_steps // settings.fragments - 1
        self._manager = torchft_manager(task.model, rank, self._workload.machines, HUB_ADDRESS)
        DiLoCo(
            self._manager,
            fragments,
            task.optimizer,
            [torch.optim.SGD(each.parameters(), *outer, nesterov=True) for each in fragments],
            sync_every=settings.local_steps,
            fragment_sync_delay=longest_delay if settings.fragments > 1 else 0,
            fragment_update_alpha=settings.alpha,
        ).__enter__()


def _all_reduce_in_bf16() -> None:
    """Sends the bytes of PyTorch's bf16_compress_wrapper, whose arithmetic is slow on a CPU."""
    all_reduce: Any = dist.all_reduce

    def in_bf16(tensor: torch.Tensor, **options: Any) -> SimpleNamespace:
        reduced = all_reduce(tensor.bfloat16(), **options).get_future()
        copied = reduced.then(lambda done: [tensor.copy_(done.value()[0])])
        return SimpleNamespace(get_future=lambda: copied)

    vars(dist)["all_reduce"] = in_bf16


def _keep_freed_memory() -> None:
    """Makes malloc keep freed memory, as a GPU's allocator does, to avoid page faults."""
    trim_threshold, mmap_threshold = -1, -3  # the options' numbers in malloc.h
    ctypes.CDLL(None).mallopt(trim_threshold, 1 << 30)
    ctypes.CDLL(None).mallopt(mmap_threshold, 1 << 24)


def _core_wait_seconds() -> float:
    """For how long the threads of this process were ready to run, and had no core."""
    files = Path("/proc/self/task").glob("*/schedstat")
    return sum(int(file.read_text().split()[1]) for file in files) / 1e9
