"""Measures how much of its rented time a job on spot machines turns into training.

    spot.py ARM...      as root; see ARMS. An arm that follows the trace takes 24 minutes.

spot_trace.csv has arrivals and preemptions of AWS spot machines, as recorded by the Bamboo project
(spot_trace.LICENSE). This replays every fourth machine of its first four hours, ten times as fast.
A preemption kills a machine without notice, and takes its disk.

*Goodput* is the samples that are trained once, divided by those that the rented time could train.
weightmesh's machines are network namespaces on 100 Mbit/s links. torchrun gets loopback, a shared
disk, a rendezvous that never fails or closes, short timeouts, and a new agent for one that crashes.
A sleep stands in for the GPU and for loading the model. A fork server spares all ranks the imports.
"""

import argparse
import collections
import contextlib
import csv
import json
import os
import pathlib
import secrets
import signal
import socket
import subprocess
import sys
import time
from typing import NamedTuple

HERE = pathlib.Path(__file__).resolve().parent
sys.path += [str(HERE.parents[1] / "python"), str(HERE.parents[2] / "client/python/examples")]

from ddp.differential.forks import start_fork_server  # noqa: E402
from machines import BUILD, CHECKOUT, Machines, address  # noqa: E402

BATCH, PASSES = 8, 4  # as in spot_trainer.py
PASS_SECONDS, LOAD_SECONDS, SPEEDUP, TRACE_SECONDS = 0.25, 6, 10, 4 * 3600

# An agent crashes if another is preempted during a rendezvous. It would then end the job for all.
PATIENT_TORCHRUN = """
from torch.distributed import run
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import DynamicRendezvousHandler
DynamicRendezvousHandler.shutdown = lambda self: True
run.main()
"""


class Arm(NamedTuple):
    """`fleet` has the ranks and the seconds of a pass of each machine; None follows the trace."""

    launcher: str
    kind: str
    steps: int = 0  # 0: as many as fit into the trace
    fleet: tuple = None


ARMS = {
    "trainer": Arm("weightmesh", "trainer"),
    "trainer-torchrun": Arm("torchrun", "trainer"),
    "plain": Arm("weightmesh", "plain"),
    "plain-torchrun": Arm("torchrun", "plain"),
    "no-failures": Arm("weightmesh", "trainer", fleet=((1, 0.05),) * 10),
    "speeds": Arm("weightmesh", "trainer", 300, ((1, 0.4), (1, 0.4), (1, 0.2), (1, 0.1))),
    "sizes": Arm("weightmesh", "trainer", 120, ((1, 0.25), (2, 0.25), (4, 0.25))),
}


def read_trace():
    """Returns (second, machine, comes) for each event, with machines numbered from 0."""
    numbers, events = {}, []
    for ms, what, name in csv.reader((HERE / "spot_trace.csv").read_text().splitlines()):
        if int(name.removeprefix("node")) % 4 == 0 and int(ms) < 1000 * TRACE_SECONDS:
            machine = numbers.setdefault(name, len(numbers))
            events.append((int(ms) / 1000 / SPEEDUP, machine, what == "add"))
    return events


def rented_seconds(events, end):
    return sum((end - at) * (1 if comes else -1) for at, _, comes in events if at < end)


class Job(contextlib.ExitStack):
    def __init__(self, arm):
        super().__init__()
        trace = read_trace()
        self.arm = arm
        self.events = [(0, k, True) for k in range(len(arm.fleet))] if arm.fleet else trace
        counts = [sum(1 if x[2] else -1 for x in trace[: k + 1]) for k in range(len(trace))]
        self.machines_max = len(arm.fleet) if arm.fleet else max(counts)
        self.ranks_max = sum(size for size, _ in arm.fleet) if arm.fleet else self.machines_max
        passes = rented_seconds(trace, TRACE_SECONDS / SPEEDUP) / PASS_SECONDS
        self.steps = arm.steps or int(0.88 * passes / (PASSES * max(counts)))
        self.net = self.enter_context(Machines(1 + max(x[1] for x in self.events), mbit=100))
        self.folder, self.running = self.net.folder, {}
        (self.folder / "token").write_text(secrets.token_hex(32))
        self.environment = {
            **os.environ,
            **dict.fromkeys(["OMP_NUM_THREADS", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"], "1"),
            "PYTHONPATH": str(CHECKOUT / "client/python"),
            "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
            "WEIGHTMESH_LIBRARY": str(BUILD / "lib/libweightmesh.so"),
            "ACCELERATE_USE_CPU": "true",
            "GLOO_SOCKET_IFNAME": "lo",
            "NOTES": str(self.folder),
            "RANKS_MAX": str(self.ranks_max),
        }
        modules = ["transformers.trainer"] if arm.kind == "trainer" else []
        self.python = start_fork_server(self.enter_context, self.folder, self.environment, modules)
        self.callback(lambda: list(map(self.preempt, list(self.running))))
        if arm.launcher == "torchrun":
            import torch.distributed

            listener = socket.create_server(("127.0.0.1", 0))
            port = listener.getsockname()[1]
            self.store = torch.distributed.TCPStore(
                "127.0.0.1", port, is_master=True, master_listen_fd=listener.detach()
            )

    def add(self, k):
        (disk := self.folder / f"disk{k}").mkdir(exist_ok=True)
        size, seconds = self.arm.fleet[k] if self.arm.fleet else (1, PASS_SECONDS)
        out = self.folder / "out" if self.arm.launcher == "torchrun" else "out"
        arguments = self.arm.kind, out, self.steps, seconds, LOAD_SECONDS
        script = [*self.python, HERE / "spot_trainer.py", *arguments]
        nnodes = f"--nnodes={self.machines_max if self.arm.fleet else 1}:{self.machines_max}"
        log = self.enter_context(open(self.folder / f"{k}.log", "a"))  # noqa: SIM115
        options = {"cwd": disk, "env": self.environment, "stdout": log, "stderr": log}
        if self.arm.launcher == "torchrun":
            waits = "is_host=false,last_call_timeout=5,keep_alive_interval=2,read_timeout=10"
            words = [
                *(sys.executable, "-c", PATIENT_TORCHRUN, nnodes, "--max-restarts=999"),
                *("--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{self.store.port}"),
                *(f"--rdzv-conf={waits}", "--rdzv-id=job", "--local-addr=127.0.0.1", "--no-python"),
            ]
            command = list(map(str, words + script))
            self.running[k] = subprocess.Popen(command, start_new_session=True, **options)
            return
        role = f"--join={','.join(map(address, self.running))}" if self.running else nnodes
        words = [sys.executable, "-m", "weightmesh", "run", "--ddp", role]
        words += [f"--token-file={self.folder}/token", f"--nproc-per-node={size}"]
        self.running[k] = self.net.start(k, [*words, f"--address={address(k)}", *script], **options)

    def preempt(self, k):
        process = self.running.pop(k)
        if self.arm.launcher != "torchrun":
            return self.net.kill(k)
        if process.poll() is None:
            children = pathlib.Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
            for pid in (process.pid, *map(int, children.split())):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.wait()

    def run(self):
        """Returns the notes, with times from the start, when the job or the trace has ended."""
        began, events = time.time(), collections.deque(self.events)
        is_ours = self.arm.launcher == "weightmesh" and self.arm.kind == "trainer"
        # weightmesh's Trainer may finish on the last machines, so that its loss can be compared.
        while time.time() - began < TRACE_SECONDS / SPEEDUP + (600 if is_ours else 0):
            while events and events[0][0] <= time.time() - began:
                _, k, comes = events.popleft()
                self.add(k) if comes else self.preempt(k)
            codes = {each.poll() for each in self.running.values()}
            if 0 in codes or (self.arm.launcher == "weightmesh" and None not in codes):
                break
            for k, each in list(self.running.items()):
                if self.arm.launcher == "torchrun" and each.poll():
                    self.add(k)
            time.sleep(0.1)
        self.seconds = time.time() - began
        texts = (path.read_text() for path in self.folder.glob("*.notes"))
        notes = [json.loads(line) for text in texts for line in text.split("\n")[:-1]]
        return sorted(({**x, "time": x["time"] - began} for x in notes), key=lambda x: x["time"])


def kept_reads(notes):
    """The micro-batches that no later restart from a checkpoint has discarded."""
    kept = []
    for each in notes:
        if "start" in each:
            kept = [read for read in kept if read["step"] < each["start"]]
        elif "rows" in each:
            kept.append(each)
    return kept


def measure(name, keep_logs):
    arm = ARMS[name]
    with Job(arm) as job:
        notes = job.run()
        if keep_logs:
            subprocess.run(["cp", "-r", job.folder, keep_logs / name], check=False)
    result = {"arm": name, "seconds": round(job.seconds)}
    reads, trained = [each for each in notes if "rows" in each], BATCH * len(kept_reads(notes))
    if ends := [each for each in notes if "loss" in each]:
        result["loss"] = round(ends[0]["loss"], 4)
    if arm.launcher == "weightmesh" and arm.kind == "trainer":
        # A machine that joins notes a start, too, but discards nothing. No row is due twice.
        counts = collections.Counter(row for each in reads for row in each["rows"])
        trained, twice = len(counts), sum(count > 1 for count in counts.values())
        result["twice"] = round(twice / trained, 4)
        result["never"] = ends[0]["rows_in_all"] - trained if ends else "unfinished"
    if arm.fleet:  # from the first pass to the last
        passes_a_second = sum(size / seconds for size, seconds in arm.fleet)
        possible = passes_a_second * (reads[-1]["time"] - reads[0]["time"])
    else:
        possible = rented_seconds(job.events, job.seconds) / PASS_SECONDS
    print(json.dumps({**result, "goodput": round(trained / (BATCH * possible), 4)}), flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("arms", nargs="+", choices=ARMS)
    parser.add_argument("--keep-logs", type=pathlib.Path, metavar="FOLDER")
    given = parser.parse_args()
    for each in given.arms:
        measure(each, given.keep_logs)
