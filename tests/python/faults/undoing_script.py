"""Plays a random scenario for undoing_test.py, with real daemons and one process for each replica.

Each step adds noise with the mean 1 to the weights, so their mean is the *progress*. Most replicas
train steadily, and then save. The others each have a role, which begins at a step. No event comes
at a time: the steady replicas train until every role allows the run to stop.

The test checks that no misbehaving replica *undoes* the others' training, for example by averaging
in old weights or by overwriting a newer checkpoint. A Script is the scenario that a seed draws: a
sync mode, a number format (*wire*), and the roles. The Stage starts the processes, and holds their
shared counters.
"""

import contextlib
import dataclasses
import itertools
import logging
import math
import multiprocessing
import os
import pickle
import random
import signal
import time
import traceback

import torch

from daemons import BUILD, Daemon

import weightmesh

FORK = multiprocessing.get_context("fork")
WIRES = "fp32", "bf16", "int8", "mod8", "mod4"
SYNC_MODES = [
    {"mode": "lockstep"},
    {"mode": "overlap"},
    {"mode": "async"},
    {"local_steps": 4, "local_steps_from": 0},
    {"local_steps": 6, "local_steps_from": 0, "fragments": 3},
    {"local_steps": "auto", "fragments": 3},
]
# If a replica has one of these roles, all replicas save at each multiple of EPOCH_STEPS.
EPOCH_ROLES = ["saves_once_more", "saves_by_the_clock", "skips_a_save", "joins_between_saves"]
EPOCH_STEPS = 20
# Scripts with EPOCH_ROLES and local steps use this outer optimizer, which doubles the progress.
DOUBLING = {"outer_rate": 1, "outer_momentum": 0.5, "local_steps_from": 0}
# Each role is a method of Replica. The number of roles has no common factor with the numbers of
# sync modes and wires, so consecutive seeds reach all pairs.
ROLES = [
    "saves_early",
    "gives_up_a_consensus",
    "pauses",
    "evaluates_and_saves",
    "sleeps_past_the_end",
    "loses_daemon_and_saves_last",
    "loses_daemon_and_saves_first",
    "loses_daemon_for_a_while",
    "loses_daemon_until_the_end",
    "joins_with_another_jobs_file",
    "joins_with_its_lone_file",
    "leaves",
    "dies",
    *EPOCH_ROLES,
]
JOINERS = "joins_with_another_jobs_file", "joins_between_saves"
# The steady replicas must remain the majority that counts as the run. So they are at least as many
# as their rivals, and one more if a rival has one of the roles in _MUST_BE_OUTNUMBERED.
_NOT_RIVALS = {"pauses", "leaves", "dies", "joins_with_another_jobs_file"}
_MUST_BE_OUTNUMBERED = {
    "gives_up_a_consensus",
    "sleeps_past_the_end",
    "loses_daemon_for_a_while",
    "loses_daemon_until_the_end",
    "joins_with_its_lone_file",
    *EPOCH_ROLES,
}
# These roles wait until all other replicas have ended.
_AWAIT_THE_END = (
    "sleeps_past_the_end",
    "leaves",
    "loses_daemon_and_saves_last",
    "loses_daemon_and_saves_first",
    "loses_daemon_until_the_end",
)
_NEVER = 10**9  # a step that no run reaches
ABSENCE_STEPS = 60  # the least number of steps that the run takes while a replica is away
_SECONDS_MAX = 210  # only a script that fails takes this long


@dataclasses.dataclass
class Script:
    seed: int
    options: dict
    has_buffers: bool
    roles: list  # by replica: the name of its role, and the step at which that begins

    @classmethod
    def draw(cls, seed):
        rng = random.Random(seed)
        sync_mode, wire = SYNC_MODES[seed % len(SYNC_MODES)], WIRES[seed % len(WIRES)]
        schedule = rng.choice(["hash_cycle", "hash_cycle", "exponential", "derangement"])
        names = [ROLES[seed % len(ROLES)]]
        compatible = [name for name in ROLES if (name in EPOCH_ROLES) == (names[0] in EPOCH_ROLES)]
        if rng.random() < 0.25:
            names += rng.sample(compatible, 1)
        steady_min = max(sum(name not in _NOT_RIVALS for name in names), 1)
        if _MUST_BE_OUTNUMBERED.intersection(names):
            steady_min += 1
        steady_max = max(steady_min, 2)
        if rng.random() < 0.2:
            steady_max += 1
        names += ["trains"] * rng.randint(steady_min, steady_max)
        if compatible == EPOCH_ROLES and "local_steps" in sync_mode:
            sync_mode = {**sync_mode, **DOUBLING}
        rng.shuffle(names)
        options = {**sync_mode, "wire": wire, "schedule": schedule, "segments": 4}
        has_buffers = rng.random() < 0.4
        roles = [(name, rng.randint(5, 20)) for name in names]
        return cls(seed, options, has_buffers, roles)

    def playing(self, *names):
        return [k for k, (name, _) in enumerate(self.roles) if name in names]


@dataclasses.dataclass
class Report:
    """What a replica has seen."""

    steps: int = 0  # how many it has taken
    fall: float = 0  # the most by which its progress was below an earlier one
    agreed: bool = False  # the result of its last save
    progress: float = 0  # the mean weight, last measured after that save
    saves: list = dataclasses.field(default_factory=list)  # stop, result, step, weights
    warnings: list = dataclasses.field(default_factory=list)


class Replica:
    def __init__(self, stage, k):
        self.stage = stage
        self.k = k
        self.report = Report()
        self.model = torch.nn.Linear(256, 1, bias=False)
        self.model.weight.data.zero_()
        if stage.script.has_buffers:
            self.model.register_buffer("batches", torch.zeros((), dtype=torch.long))
        self._best = 0

    def play(self):
        script, folder = self.stage.script, self.stage.folder
        torch.manual_seed(script.seed * 10 + self.k)
        log = logging.getLogger("weightmesh")
        log.addFilter(lambda record: self.report.warnings.append(record.getMessage()) or True)
        log.addHandler(logging.FileHandler(folder / f"{self.k}/trainer.log"))
        role, begin = script.roles[self.k]
        if role not in JOINERS:
            self.enter(start_step=0)
            weightmesh.is_writer(folder / "out")
            self.train(begin)
        getattr(self, role)()
        self.mesh.leave()
        (folder / f"{self.k}/report").write_bytes(pickle.dumps(self.report))

    # --- roles ---

    def trains(self):
        if self.stage.script.playing(*EPOCH_ROLES):
            return self.trains_epochs()
        self.allow_stop()
        while not self.stage.stop.value or self.mesh.steps < self.stage.stop.value:
            self.step(self.stage.stop.value or _NEVER)
        self.save()

    def saves_early(self):
        self.allow_stop(after=ABSENCE_STEPS)
        self.save()

    def gives_up_a_consensus(self):
        end = self.stage.run_step() + ABSENCE_STEPS
        while self.stage.run_step() < end:
            assert not self.mesh.consensus(timeout=0.5)
        self.comes_back()

    def pauses(self):
        self.stage.await_steps(ABSENCE_STEPS)
        self.comes_back()

    def evaluates_and_saves(self):
        self.stage.await_steps(ABSENCE_STEPS)
        self.allow_stop()
        self.stage.await_last_step()
        self.save()

    def sleeps_past_the_end(self, steps=2 * ABSENCE_STEPS):
        self.stage.await_steps(steps)
        self.allow_stop()
        self.stage.await_end()
        self.train(self.stage.stop.value, gain=0.1, pause=0)
        self.save()

    def loses_daemon_and_saves_last(self):
        self.stage.kill_daemon(self.k)
        self.sleeps_past_the_end(ABSENCE_STEPS)

    def loses_daemon_and_saves_first(self):
        self.runs_ahead_alone()
        self.save()
        self.allow_stop(after=ABSENCE_STEPS)
        self.stage.await_end()

    def loses_daemon_for_a_while(self):
        self.runs_ahead_alone()
        self.stage.start_daemon(self.k)
        self.comes_back()

    def loses_daemon_until_the_end(self):
        self.runs_ahead_alone()
        self.allow_stop(after=ABSENCE_STEPS)
        self.stage.await_end()
        self.stage.start_daemon(self.k)
        while self.mesh.status != "training":
            self.step(_NEVER, gain=0, pause=0.05)
        self.save()

    def joins_with_another_jobs_file(self):
        path = self.stage.folder / f"{self.k}/model.pt"
        self.model.weight.data -= 1000
        with weightmesh.Mesh(self.model, "last week", start_step=10**6, socket_path=path) as old:
            old.save(path)
        self.stage.await_steps(10)
        self.enter(resume=path)
        self.comes_back()

    def joins_with_its_lone_file(self):
        path = self.stage.folder / f"{self.k}/model.pt"
        self.runs_ahead_alone()
        self.mesh.save(path)
        self.mesh.leave()
        self.stage.await_steps(10)
        self.stage.start_daemon(self.k)
        self.enter(resume=path)
        self.comes_back()

    def leaves(self):
        self.mesh.leave()
        self.allow_stop(after=ABSENCE_STEPS)
        self.stage.await_end()
        self.save()

    def dies(self):
        self.allow_stop()
        os._exit(0)

    def saves_once_more(self):
        self.save()
        self.trains_epochs()

    def saves_by_the_clock(self):
        self.trains_epochs(seconds=0.3)

    def skips_a_save(self):
        self.trains_epochs(left_out=2)

    def joins_between_saves(self):
        self.stage.await_steps(EPOCH_STEPS - 5)
        self.enter(start_step=0)
        self.trains_epochs(first=self.mesh.steps // EPOCH_STEPS + 1)

    # --- their parts ---

    def trains_epochs(self, first=1, left_out=None, seconds=math.inf):
        """Saves after each epoch but `left_out`, and once more if an epoch outlasts `seconds`."""
        for epoch in itertools.count(first):
            stop = epoch * EPOCH_STEPS
            due = time.monotonic() + seconds
            if epoch == first + 2:
                run_epoch = self.stage.run_step() // EPOCH_STEPS
                self.stage.earliest_stops[self.k] = (run_epoch + 4) * EPOCH_STEPS
            for _ in self.mesh.until(stop):
                self.take_step()
                if time.monotonic() > due:
                    self.save()
                    due = math.inf
            if epoch != left_out:
                self.save(stop)
            if 0 < self.stage.stop.value <= stop:
                return

    def enter(self, **options):
        script = self.stage.script
        self.mesh = weightmesh.Mesh(
            self.model,
            "run",
            replica_name=f"r{self.k}",
            replicas_min=len(script.roles) - len(script.playing(*JOINERS)),
            socket_path=self.stage.daemons[self.k].socket,
            **script.options,
            **options,
        )

    def step(self, stop, **options):
        """Takes at most one step of a loop that ends at `stop`."""
        for _ in self.mesh.until(stop):
            return self.take_step(**options)

    def take_step(self, gain=1.0, pause=0.04):
        time.sleep(pause)
        self.model.weight.data += gain * (1 + torch.randn(1, 256))
        self.report.steps += 1
        done = self.mesh.step()
        self.stage.steps[self.k] = self.mesh.steps
        self.record_progress()
        return done

    def train(self, stop, **options):
        while self.mesh.steps < stop:
            self.step(stop, **options)

    def runs_ahead_alone(self):
        """Loses the daemon, and gets 500 steps ahead of the run without making progress."""
        self.stage.kill_daemon(self.k)
        self.train(self.stage.run_step() + 500, gain=0, pause=0)

    def comes_back(self):
        """Steps until weights from the others arrive again, and then trains steadily."""
        while not self.step(_NEVER, gain=self.mesh.status == "training").arrived:
            pass
        self.trains()

    def allow_stop(self, after=0):
        """Lets the run end, but only when it has taken `after` more steps and a margin."""
        self.stage.earliest_stops[self.k] = max(self.stage.run_step(), 20) + after + 30

    def save(self, stop=None):
        self.report.agreed = self.mesh.save(self.stage.folder / "model.pt")
        weights = hash(tuple(self.model.weight[0].tolist()))
        self.report.saves.append((stop, self.report.agreed, self.mesh.steps, weights))
        self.record_progress()
        if weightmesh.is_writer(self.stage.folder / "out"):
            (self.stage.folder / "out/progress").write_text(repr(self.report.progress))

    def record_progress(self):
        """Records the current progress, and its largest fall so far."""
        self.report.progress = self.model.weight.mean().item()
        self._best = max(self._best, self.report.progress)
        self.report.fall = max(self.report.fall, self._best - self.report.progress)


class Stage:
    """What the processes of a script share."""

    def __init__(self, script, folder):
        count = len(script.roles)
        self.script, self.folder, self.daemons = script, folder, []
        self.steps = FORK.RawArray("l", count)
        self.earliest_stops = FORK.RawArray("l", count)  # by replica; 0: unknown
        self.stop = FORK.RawValue("l")  # the run's last step; 0: unknown
        self._has_ended = FORK.RawValue("l")
        self._steady = script.playing("trains")

    def play(self):
        """Runs all replicas, and returns their reports. The caller must kill the process group."""
        for k in range(len(self.script.roles)):
            (self.folder / str(k)).mkdir()
            self.daemons.append(self.start_daemon(k))
        trainers = [FORK.Process(target=Replica(self, k).play) for k in range(len(self.daemons))]
        for trainer in trainers:
            trainer.start()
        late = self.script.playing(*_AWAIT_THE_END)
        end = time.monotonic() + _SECONDS_MAX
        while None in (codes := [trainer.exitcode for trainer in trainers]) and not any(codes):
            assert time.monotonic() < end, f"it hangs at the steps {self.steps[:]}: {codes}"
            if all(self.earliest_stops) and not self.stop.value:
                self.stop.value = max(self.earliest_stops)
            self._has_ended.value = all(k in late or code == 0 for k, code in enumerate(codes))
            time.sleep(0.05)
        assert not any(codes), f"the trainers have ended with {codes}"
        files = self.folder.glob("*/report")
        return {int(file.parent.name): pickle.loads(file.read_bytes()) for file in files}

    def run_step(self):
        return max(self.steps[k] for k in self._steady)

    def await_steps(self, count):
        end = self.run_step() + count
        _wait(lambda: self.run_step() >= end)

    def await_last_step(self):
        _wait(lambda: 0 < self.stop.value <= self.run_step())

    def await_end(self):
        _wait(lambda: self._has_ended.value)

    def kill_daemon(self, k):
        os.kill(self.daemons[k].pid, signal.SIGKILL)
        _wait(lambda: not os.path.exists(f"/proc/{self.daemons[k].pid}/exe"))

    def start_daemon(self, k):
        # Each script has a loopback address, because daemons keep calling the ports of dead ones.
        listen = f"127.1.{self.script.seed // 250 % 250}.{self.script.seed % 250 + 1}:0"
        options = ["--http=none", *(f"--seed={each.address}" for each in self.daemons)]
        daemon = Daemon(BUILD / "bin/weightmeshd", self.folder / str(k), *options, listen=listen)
        daemon.start()
        return daemon


def import_all(folder):
    """The slow imports happen once, and not in each replica."""
    model, log = torch.nn.BatchNorm1d(2), logging.getLogger("weightmesh")
    log.disabled = True
    for _ in range(2):
        with weightmesh.Mesh(model, "run", socket_path=folder / "no", resume=folder / "f") as mesh:
            mesh.step()
            mesh.save(folder / "f")
    log.disabled = False


def _wait(is_so):
    while not is_so():
        time.sleep(0.05)


def start(script, folder, judge):
    """Starts and returns a process that plays the script.

    It then calls judge(script, folder, reports), and writes the exception from that, or an empty
    text, to the file `verdict`.
    """

    def play():
        os.setpgid(0, 0)
        verdict = ""
        try:
            judge(script, folder, Stage(script, folder).play())
        except Exception:
            verdict = traceback.format_exc(limit=-1)
        with contextlib.suppress(OSError):
            (folder / "verdict").write_text(verdict)
        os.killpg(0, signal.SIGKILL)

    process = FORK.Process(target=play)
    process.start()
    return process
