"""Tests that the daemon names what limits a job.

Each case causes one bottleneck in a job of three machines in network namespaces, and reads the
daemon's finding over gRPC.

A *finding* is the kind of bottleneck and the machine to blame. With "auto", a replica spends CPU
time on *encoding* its updates, and as an *owner* on combining everybody's. A *consensus* is an
exact average of all replicas.
"""

import functools
import json
import os
import pathlib
import secrets
import sys
import time
import unittest

from daemons import BUILD, CHECKOUT, DaemonTest
from launcher.launches import TRAINER, Launch, eventually
from machine import needs

import weightmesh

sys.path.insert(0, str(CHECKOUT / "client/python/examples"))

from machines import Machines, address  # noqa: E402

LAST = f"{address(2)}:7473"
# After the right finding has appeared, the test reads the finding this many more times. Most of
# these must be right, too. A busy host can cause a few others, such as a starved daemon.
POLLS = 11
COLLECTIVES = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
while True:
    model(torch.randn(4)).square().sum().backward()
    optimizer.step(), optimizer.zero_grad(), time.sleep(0.05)
    dist.all_reduce(torch.randn(10_000))
"""


@needs("networks")
class Bottlenecks(DaemonTest):
    def start(self, k, *command):
        environment = {
            **{k: v for k, v in os.environ.items() if not k.startswith(("SLURM", "LOCAL_RANK"))},
            "PYTHONPATH": str(pathlib.Path(weightmesh.__file__).parents[1]),
            "TMPDIR": str(self.folder),
            "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
            "WEIGHTMESH_TOKEN": self.token,
        }
        spawn = functools.partial(self.machines.start, k)
        return Launch(self.folder, command, spawn, env=environment, cwd=self.folder)

    def launch(self, mbit, scripts):
        self.folder = self.new_folder()  # first, so that it outlasts the job that writes into it
        self.machines = self.enter_machines(Machines(3, mbit, queue_ms=200))
        self.token = secrets.token_hex(32)
        (self.folder / "ddp.py").write_text(COLLECTIVES)
        roles = ["--replicas=3", *[f"--join={address(0)}"] * 2]
        self.launches = [
            self.start(k, sys.executable, "-m", "weightmesh", "run", roles[k], *script)
            for k, script in enumerate(scripts)
        ]

    def train(self, mbit=0, last=None, **common):
        """Starts limited_trainer.py with `common`. The last machine also gets `last`."""
        script = TRAINER.with_name("limited_trainer.py")
        self.launch(mbit, [[script, json.dumps(common | own)] for own in ({}, {}, last or {})])

    def output(self, *command):
        asked = self.start(0, *command)
        self.assertEqual(asked.wait(), 0, asked)
        return asked.output()

    def ctl(self, *words):
        options = self.launches[0].says("to ask the daemon: weightmeshctl (.*) topology")[1]
        return self.output(BUILD / "bin/weightmeshctl", *options.split(), *words)

    def await_bottleneck(self, kind, machine="", step=20, persists=True):
        """Waits for the finding, which must then persist.

        A daemon that guessed would be right at times.
        """
        expected = f"BOTTLENECK_KIND_{kind}", machine

        def poll():
            time.sleep(0.5)
            return json.loads(self.ctl("--output=json", "status"))["runs"]

        def finding(run):
            return run["bottleneck"]["kind"], run["bottleneck"]["machine"]

        def find():
            return [run for run in poll() if finding(run) == expected and int(run["step"]) >= step]

        (run,) = eventually(find, lambda: self.ctl("status") + str(self.launches[2]))
        if persists:
            later = [finding(each) for _ in range(POLLS) for each in poll()]
            self.assertGreater(later.count(expected), POLLS // 2, later)
        return run

    def test_none(self):
        self.train()
        self.assertEqual(self.await_bottleneck("NONE")["loss"], 0.25)
        self.assertNotIn("loss", self.ctl("stats"))  # it takes none of the script's names
        self.assertRegex(self.ctl("links"), r"control traffic: \d\d+ calls")
        self.assertRegex(self.ctl("topology"), r"MBIT/S TO +FROM ALL( +\w{8}){3}\n")
        self.assertIn(f"{LAST} accepts no more trainers", self.ctl("drain", LAST))
        eventually(lambda: f"at {LAST} is being drained" in self.ctl("events"), str)

    def test_a_slow_trainer_in_every_view(self):
        self.train(last={"seconds": 0.5}, local_steps=None)
        self.await_bottleneck("SLOW_TRAINER", LAST, step=8)
        finding = rf"limited by a slow trainer on {LAST}: .* the others wait \d+ %"
        self.assertRegex(self.ctl("status"), finding)
        self.assertRegex(self.output(sys.executable, "-m", "weightmesh", "status"), finding)
        page = self.launches[0].says(r"http://(\S+) shows")[1]
        fetch = f"import http.client as h; c = h.HTTPConnection('{page}'); c.request('GET', '%s')"
        fetch += "; print(c.getresponse().read().decode())"
        self.assertRegex(self.output(sys.executable, "-c", fetch % "/api/status"), finding)
        metrics = self.output(sys.executable, "-c", fetch % "/metrics")
        self.assertIn(f'kind="slow_trainer",machine="{LAST}"}} 1', metrics)
        (self.folder / "end").touch()
        self.assertEqual([each.wait() for each in self.launches], [0] * 3)
        summary = rf"summary: step \d+ after .*\n.*{finding}.*\n.*trained by .* {LAST} 3\d\.\d %"
        self.assertRegex(self.launches[0].errors(), summary)

    def test_all_links_which_the_doctor_does_not_cut(self):
        self.train(mbit=1, shape=(700, 700))
        self.await_bottleneck("LINK")
        options = self.launches[0].says("weightmeshctl (.*) topology")[1].split()
        doctor = self.start(0, BUILD / "bin/weightmeshctl", *options, "--output=json", "doctor")
        doctor.wait()
        pull = json.loads(doctor.output())["examination"]["host_memory"]
        self.assertEqual((pull["problem"], bool(pull["source"])), ("", True))
        self.assertLess(int(pull["bytes"]), 2**21)
        self.assertNotIn("is cut", "".join(each.errors() for each in self.launches))

    def test_one_link(self):
        self.train(shape=(700, 700))
        self.machines.set_rates(2, receive_mbit=1, send_mbit=1)
        self.await_bottleneck("LINK", LAST)

    # In the next two cases the processor is the limit, so other load on the host moves the finding.
    def test_an_owner(self):
        self.train(shape=(2400, 2400), seconds=0.2, last={"starves": True})
        self.await_bottleneck("OWNER", LAST, persists=False)

    def test_encoding(self):
        self.train(shape=(8_000_000,), seconds=0.05)
        self.await_bottleneck("ENCODING", persists=False)

    def test_the_users_cap(self):
        self.train(shape=(700, 700), bandwidth_mbit=1)
        self.await_bottleneck("BANDWIDTH_CAP")

    def test_a_consensus_in_each_step(self):
        self.train(mbit=2, shape=(100, 100), agrees=True)
        self.await_bottleneck("COLLECTIVES", step=8)

    @needs("module:torch")
    def test_the_collectives_of_an_unchanged_script(self):
        self.launch(mbit=2, scripts=[["--ddp", "ddp.py"]] * 3)
        self.await_bottleneck("COLLECTIVES", step=8)


if __name__ == "__main__":
    unittest.main()
