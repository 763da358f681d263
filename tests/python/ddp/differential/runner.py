"""Runner: runs generated scripts under real DDP and under the launcher, and collects the faults.

Each script runs twice with real processes: as the *reference* under plain DDP, and under
`weightmesh run --ddp`. The ranks record events (record.py), and checks.py compares them. A *fault*
is a pair of a kind and an explanation. A fork server, which has imported PyTorch already, starts
the scripts quickly.
"""

import collections
import concurrent.futures
import contextlib
import dataclasses
import itertools
import json
import os
import pathlib
import re
import shutil
import socket
import sys
import tempfile
import time

import numpy
from daemons import BUILD, CHECKOUT, PATIENT
from launcher.launches import PATIENCE_SECONDS, Launch, read_text
from weightmesh.launcher.host.gpus import visible as visible_gpus

from . import checks
from .forks import start_fork_server

HERE = pathlib.Path(__file__).resolve().parent
FIRST_SEED = int(os.environ.get("WEIGHTMESH_TEST_SEED", 1))
_FOREIGN_VARIABLES = re.compile("(?i)^SLURM|^RANK|_proxy$|^PYTHONPATH")


@dataclasses.dataclass
class Job:
    """What one launch has left behind."""

    code: int  # None after a hang
    output: str
    events: list  # of each rank, from record.py
    files: dict  # the descriptions of the saved models, by name

    def describe_end(self):
        if self.code is None:
            places = [each and (each[-1]["line"], each[-1]["batch"]) for each in self.events]
            return f"the last lines and batches that the ranks have recorded are {places}"
        causes = re.findall(rf"(?:{checks.REFUSAL}|\w+(?:Error|Exception)): .*", self.output)
        cause = causes[0] if causes else " ".join(self.output.splitlines()[-3:])
        ending = f"the job ends with {self.code}"
        return f"{ending}: {cause}" if self.code else ending


class Runner(contextlib.ExitStack):
    """Owns the fork server. The folders of failed scripts are copied into `keep`."""

    def __init__(self, checkout=CHECKOUT, keep=None, seconds=PATIENCE_SECONDS):
        super().__init__()
        self.keep = keep or BUILD / "differential"
        self._seconds = seconds
        self._folder = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        inherited = {k: v for k, v in os.environ.items() if not _FOREIGN_VARIABLES.search(k)}
        inherited.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo")
        inherited["PYTHONWARNINGS"] = "ignore:`broadcast_buffers` is deprecated"
        self._environment = {
            **inherited,
            "PYTHONPATH": str(checkout / "client/python"),
            "PYTHONDONTWRITEBYTECODE": "1",
            "TMPDIR": str(self._folder),
            "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
        }
        modules = ["gpus"] if os.environ.get("DEVICE") == "cuda" else []
        of_server = {**inherited, "PYTHONPATH": str(HERE.parents[1])}
        self._python = start_fork_server(self.enter_context, self._folder, of_server, modules)

    def run_all(self, scripts, jobs, reference_only=False):
        """Yields each script with its faults, which map each kind to its first explanation."""
        pool = concurrent.futures.ThreadPoolExecutor(jobs)
        self.callback(pool.shutdown, cancel_futures=True)
        return zip(scripts, pool.map(lambda each: self._run(each, reference_only), scripts))

    def _run(self, script, reference_only):
        folder, kept = self._folder / str(script.seed), self.keep / str(script.seed)
        for name in "reference", "weightmesh":
            (folder / name).mkdir(parents=True)
        for name in "task.py", "record.py":
            shutil.copy(HERE / name, folder)
        (folder / "train.py").write_text(script.source())
        faults = {}
        for epochs in script.stop_epochs:
            for kind, explanation in self._compare(script, folder, epochs, reference_only):
                faults.setdefault(kind, explanation)
            if faults:
                shutil.rmtree(kept, ignore_errors=True)
                shutil.copytree(folder, kept)
                break
        shutil.rmtree(folder)
        return faults

    def _compare(self, script, folder, epochs, reference_only):
        """Runs one launch in both ways. The reference must first pass the checks against itself."""
        command = [*self._python, folder / "train.py", epochs]
        reference = self._run_reference(script, folder / "reference", command)
        faults = list(checks.check_right(script, reference, reference))
        if faults or reference_only:
            return [(f"{kind} in the reference", explanation) for kind, explanation in faults]
        job = self._run_launcher(script, folder / "weightmesh", command)
        if script.refusal and epochs == script.stop_epochs[-1]:
            return checks.check_refused(script, job, reference)
        check = checks.check_stops if script.has("outcome", "stops") else checks.check_right
        return check(script, job, reference)

    def _run_reference(self, script, folder, command):
        size = script.machines * script.ranks
        gpus = visible_gpus(os.environ)[:size] if os.environ.get("DEVICE") == "cuda" else []
        with socket.socket() as reserved:  # No other test gets this port meanwhile.
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            ranks = [
                {
                    "RANK": rank,
                    "WORLD_SIZE": size,
                    "LOCAL_RANK": rank % script.ranks,
                    "LOCAL_WORLD_SIZE": script.ranks,
                    "GROUP_RANK": rank // script.ranks,
                    "CUDA_VISIBLE_DEVICES": ",".join(gpus[rank // script.ranks :: script.machines]),
                    "MASTER_ADDR": "127.0.0.1",
                    "MASTER_PORT": reserved.getsockname()[1],
                }
                for rank in range(size)
            ]
            return self._run_job(script, folder, command, ranks, PATIENCE_SECONDS)

    def _run_launcher(self, script, folder, command):
        launcher = [sys.executable, "-m", "weightmesh", "run", *script.launcher_options()]
        launcher += f"--daemon-option={PATIENT}", "--log-file=daemon.log"
        return self._run_job(script, folder, launcher + command, [{}], self._seconds)

    def _run_job(self, script, folder, command, variables, seconds):
        paths = [folder / f"{rank}.events" for rank in range(script.machines * script.ranks)]
        for path in paths:
            path.unlink(missing_ok=True)
        code, output = self._execute(folder, command, variables, seconds)
        (folder / "output.txt").write_text(output)
        events = [
            [dict(json.loads(line), rank=rank) for line in read_text(path).split("\n")[:-1]]
            for rank, path in enumerate(paths)
        ]
        reader = [*self._python, folder.parent / "record.py"]
        reader_code, text = self._execute(folder, reader, [{}], PATIENCE_SECONDS)
        (folder / "files.txt").write_text(text)
        files = json.loads(text.splitlines()[-1]) if reader_code == 0 else {}
        (descriptions,) = _add_shards([list(files.values())])  # as the events of a single rank
        return Job(code, output, _add_shards(events), dict(zip(files, descriptions)))

    def _execute(self, folder, command, variables, seconds):
        """Runs a process for each set of variables. Returns the exit code or None, and the text."""
        launches = []
        with contextlib.ExitStack() as stack:
            for own in variables:
                environment = {**self._environment, **{k: str(v) for k, v in own.items()}}
                launches.append(Launch(self._folder, command, cwd=folder, env=environment))
                stack.callback(launches[-1].kill)
            code = _await_exit(launches, folder, seconds)
        return code, "".join(each.errors() + each.output() for each in launches)


def _add_shards(events):
    """Sums the parts that the ranks have recorded of sharded tensors.

    Such a field is {"terms": [[the ranks that hold a tensor, this rank's part], ...]}.
    Events are matched across ranks by line and occurrence. One that lacks a rank's part is dropped.
    """
    keyed = []
    for own in events:
        counts = collections.defaultdict(itertools.count)
        places = (x.get("line") for x in own)
        keyed.append({(line, next(counts[line])): each for line, each in zip(places, own)})

    def total(key, name, value):
        if not isinstance(value, dict):
            return value
        holders = [(rank, k) for k, (ranks, _) in enumerate(value["terms"]) for rank in ranks]
        return numpy.sum([keyed[rank][key][name]["terms"][k][1] for rank, k in holders], 0).tolist()

    def whole(own):
        for key, event in own.items():
            with contextlib.suppress(KeyError):
                yield {name: total(key, name, value) for name, value in event.items()}

    return [list(whole(own)) for own in keyed]


def _await_exit(launches, folder, seconds):
    """Returns the exit code, or None if no rank records anything for `seconds` (a hang)."""
    progress = None
    while None in (codes := [each.process.poll() for each in launches]) and not any(codes):
        size = sum(path.stat().st_size for path in folder.glob("*.events"))
        if size != progress:
            progress, deadline = size, time.monotonic() + seconds
        elif time.monotonic() > deadline:
            return None
        time.sleep(0.05)
    return next(filter(None, codes), 0)


def assert_all_pass(test, scripts):
    with Runner() as runner:
        for script, faults in runner.run_all(scripts, jobs=3):
            with test.subTest(seed=script.seed):
                test.assertFalse(faults, f"see {runner.keep / str(script.seed)}")
