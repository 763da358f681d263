"""Tests the commands `weightmesh checkpoint`, `stop` and `evict` on running jobs.

The jobs run on one machine, and on six machines of which two are behind NAT.

These commands *steer* a job, and must work from any of its machines. The launchers are real, and
the six machines are network namespaces. An evicted machine must stay out until it is admitted
again. A certificate's *role* (peer, operator or viewer) decides what its holder may ask.
"""

import functools
import json
import os
import re
import signal
import sys
import unittest

import numpy
from daemons import BUILD, CHECKOUT
from launcher.jobs import JOB_IS_OVER, JobTest
from launcher.launcher_test import TOKEN, LauncherTest, python
from launcher.launches import TRAINER, Launch, eventually
from machine import needs

sys.path[:0] = [str(CHECKOUT / "client/python/examples"), str(CHECKOUT / "tests/bench/links")]

from machines import address  # noqa: E402
from sites import PRIVATE, Site, Sites  # noqa: E402

SITES = [Site.OPEN] * 4 + [Site.DIALS_OUT] * 2
EVICTED = 5
STEERED_TRAINER = TRAINER.with_name("steered_trainer.py")


class OneMachine(LauncherTest):
    def test_one_of_two_jobs_stops_and_its_trainers_do_not_restart(self):
        names = [f"{self.folder.name}-{k}" for k in range(2)]  # other tests may run jobs, too
        launches = []
        for name in names:
            words = "--local=2", "--max-restarts=3", STEERED_TRAINER, self.folder / f"{name}.npz"
            launches.append(self.launch(*words, WEIGHTMESH_RUN_ID=name))
            launches[-1].events("step", 20)
        # Without a name the command is ambiguous (2), and with a wrong one it fails (1).
        self.assert_ends(self.weightmesh("stop"), 2, ", ".join(names))
        self.assert_ends(self.weightmesh("stop", "--run=other"), 1, ", ".join(names))
        self.assert_ends(self.weightmesh("stop", f"--run={names[0]}"), 0)
        self.assert_ends(launches[0], JOB_IS_OVER, "an operator has stopped the job")
        self.assertEqual(len(launches[0].events("entered")), 2)  # once for each trainer
        launches[1].events("step", len(launches[1].events("step")) + 20)
        # These trainers ignore the option, and so stop at once.
        self.assert_ends(self.weightmesh("stop", f"--run={names[1]}", "--at-next-save"), 0)
        self.assert_ends(launches[1], JOB_IS_OVER, "an operator has stopped the job")


class Stops(JobTest):
    def test_a_stop_reaches_trainers_that_are_still_starting_and_the_job_resumes_later(self):
        """When the stop comes, the first machine has been evicted, and the second one trains.

        The third is restarting its trainer, and the fourth has never finished loading. Afterwards
        the first two must resume with their old commands, despite the eviction.
        """
        name = self.folder.name  # other tests may run jobs, too

        def start(machine, *options, command=(STEERED_TRAINER, self.checkpoint)):
            return self.launch(*self.line(machine, *options), *command, WEIGHTMESH_RUN_ID=name)

        loads_forever = python("tell('ready'); time.sleep(600)")
        wrapper = '[ "$WEIGHTMESH_RESTART_COUNT" = 0 ] || exec sleep 600; exec "$@"'
        trains = sys.executable, STEERED_TRAINER, self.checkpoint
        hangs_after_restart = "sh", "-c", wrapper, "sh", *trains
        first, second = start(0), start(1)
        third = start(2, "--max-restarts=1", command=hangs_after_restart)
        fourth = start(3, command=loads_forever)
        fourth.events("ready")
        third.events("step")
        # The launcher comes first among these processes, and has one daemon and one trainer.
        (trainer,) = set(third.descendants()[1:]) - {third.daemon()}
        os.kill(trainer, signal.SIGKILL)
        third.says("restart 1 of 1")
        address_of_first = f"127.0.0.1:{self.port}"
        self.assert_ends(self.weightmesh("evict", f"--run={name}", address_of_first), 0)
        self.assert_ends(first, JOB_IS_OVER, "has evicted this machine")
        self.assert_ends(self.weightmesh("stop", f"--run={name}"), 0)
        for launch in second, third, fourth:
            self.assert_ends(launch, JOB_IS_OVER, "an operator has stopped the job")
        for launch in start(0), start(1):
            self.assertGreater(
                launch.events("entered")[0]["step"], second.events("step")[-1]["step"]
            )


@needs("networks", "iptables")
class Steering(LauncherTest):
    def setUp(self):
        super().setUp()
        self.sites = self.enterContext(Sites(SITES))
        self.token_file = self.folder / "token"
        self.token_file.write_text(TOKEN)

    def on(self, machine, *words):
        """Each machine has a host name of its own."""
        named = "unshare", "--uts", "sh", "-c", f'hostname host-{machine} && exec "$@"', "sh"
        spawn = functools.partial(self.sites.start, machine)
        return self.weightmesh(*words, inside=named, spawn=spawn)

    def path(self, machine):
        return self.folder / f"model-{machine}.npz"

    def start(self, machine):
        words = [f"--join={address(0)}" if machine else f"--replicas={len(SITES)}"]
        if SITES[machine] != Site.OPEN:  # they share a kernel and an address, as no real ones do
            words += [f"--address={PRIVATE}:{7480 + machine}", f"--port={7480 + machine}"]
        words += STEERED_TRAINER, self.path(machine)
        return self.on(machine, "run", f"--token-file={self.token_file}", *words)

    def steer(self, machine, *words, code=0):
        command = self.on(machine, *words)
        self.assert_ends(command, code)
        return command.output() + command.errors()

    def ctl(self, role, *words, machine=1):
        """Asks that machine's daemon with a certificate of that role."""
        program, folder = BUILD / "bin/weightmeshctl", self.folder / "tls"
        new = "certificates", "new", folder, f"--{role}=me", f"--secret-file={self.token_file}"
        self.assert_ends(Launch(self.folder, [program, *new]), 0)
        is_open = SITES[machine] == Site.OPEN
        place = f"{address(machine)}:7473" if is_open else f"{PRIVATE}:{7480 + machine}"
        options = f"--daemon={place}", f"--tls={folder}/{role}/me"
        spawn = functools.partial(self.sites.start, machine)
        command = Launch(self.folder, [program, *options, *words], spawn)
        command.wait()
        return command

    def await_replicas(self, launches, count):
        """Waits until each launch has taken a new step in a run of `count` replicas."""

        def has_stepped(launch, seen):
            return launch.events("step", seen + 1)[-1]["replicas"] == count

        for launch in launches:
            seen = len(launch.events("step"))
            eventually(functools.partial(has_stepped, launch, seen), launch.errors)

    def await_news_of_trainers(self, machine):
        def count():
            topology = self.ctl("viewer", "--output=json", "topology", machine=machine).output()
            live = [each for each in json.loads(topology)["replicas"] if each["reachable"]]
            return sum(each.get("trainer", {}).get("is_steerable", False) for each in live)

        eventually(lambda: count() == len(SITES), count)

    def stored(self, machine):
        with numpy.load(self.path(machine)) as file:
            return int(file["step"]), file["model.w"]

    def checkpoint_through_a_machine_behind_nat(self):
        self.await_news_of_trainers(4)
        saves = json.loads(self.steer(4, "checkpoint", "--json"))["replicas"]
        self.assertEqual([each["host_name"] for each in saves], [f"host-{k}" for k in range(6)])
        for k, save in enumerate(saves):
            self.assertEqual(save["path"], str(self.path(k)))
            self.assertEqual(int(save["step"]), self.stored(k)[0])

    def watch_the_status(self):
        status = self.on(1, "status", "--watch")
        pace = r"6 replicas, step \d+ of 1000000, [\d.]+ steps a second, [\d.]+ h left"
        eventually(lambda: len(re.findall(pace, status.output())) >= 2, status.__str__)
        status.process.send_signal(signal.SIGINT)
        self.assert_ends(status, 0)
        self.assertRegex(
            status.output(),
            r"  loss 0.5, .*\n.*regime is adaptive.*\n  last checkpoint: step \d+, \d+ s ago",
        )
        self.assertRegex(status.output(), rf"{PRIVATE}:7485 +host-5 +[0-9a-f]{{8}} +host-5-")

    def refuse_other_roles(self):
        actions = "checkpoint", "stop", "evict host-3", "admit host-3", "undrain"
        for role in "viewer", "peer":
            for action in actions:
                self.assert_ends(self.ctl(role, *action.split()), 1, "operator")

    def evict_and_admit(self, launches):
        self.assertRegex(self.steer(0, "evict", "host-6", code=1), "there are host-0 .* host-5 ")
        self.assertIn("is evicted", self.steer(4, "evict", f"host-{EVICTED}"))
        self.assert_ends(launches[EVICTED], JOB_IS_OVER, "has evicted this machine")
        self.await_replicas(launches[:EVICTED], 5)
        self.assertIn("is evicted", self.steer(2, "evict", f"host-{EVICTED}"))
        again = self.start(EVICTED)
        self.assert_ends(again, JOB_IS_OVER, "has evicted this machine")
        self.assertEqual(again.output(), "")
        self.assertIn("is admitted", self.steer(0, "admit", f"host-{EVICTED}"))
        launches[EVICTED] = self.start(EVICTED)
        self.await_replicas(launches, 6)

    def test_checkpoint_evict_stop_and_resume_lose_no_training(self):
        launches = [self.start(k) for k in range(len(SITES))]
        self.await_replicas(launches, 6)
        self.checkpoint_through_a_machine_behind_nat()
        self.watch_the_status()
        self.refuse_other_roles()
        self.evict_and_admit(launches)
        events = self.ctl("viewer", "events").output()
        self.assertRegex(events, "(?s)host-4 .* for a checkpoint.*evicted host-5.*admitted host-5")

        before = min(launch.events("step")[-1]["step"] for launch in launches)
        self.await_news_of_trainers(3)
        text = self.steer(3, "stop")
        for launch in launches:
            self.assert_ends(launch, JOB_IS_OVER, "an operator has stopped the job")
        # The summary lists each machine's share of the training. The evicted one has had two ids.
        self.assertEqual(len(re.findall(r"host-5 \(\w{8}\) [\d.]+ %", launches[0].errors())), 2)
        step, weights = self.stored(0)
        self.assertIn(f"6 of 6 replicas have stopped and saved step {step};", text)
        self.assertGreater(step, before)
        for k in range(len(SITES)):
            self.assertEqual(self.stored(k)[0], step)
            numpy.testing.assert_array_equal(self.stored(k)[1], weights)

        launches = [self.start(k) for k in range(len(SITES))]
        self.await_replicas(launches, 6)
        for launch in launches:
            (entered,) = launch.events("entered")
            self.assertEqual((entered["step"], entered["weight"]), (step, weights[0]))
            self.assertNotIn("an operator", launch.errors())


if __name__ == "__main__":
    unittest.main()
