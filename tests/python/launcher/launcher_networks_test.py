"""Tests jobs in network namespaces: behind an HTTP proxy or with changing addresses.

Each of four namespaces is a machine, with real launchers.
"""

import functools
import signal
import sys
import unittest

from daemons import CHECKOUT
from launcher.jobs import JOB_IS_OVER
from launcher.launcher_test import TOKEN, LauncherTest
from launcher.launches import TRAINER, Launch, eventually
from machine import needs


sys.path.insert(0, str(CHECKOUT / "client/python/examples"))

from machines import Machines, address  # noqa: E402

# The machine that runs the proxy.
PROXY_MACHINE = 3
URL = f"http://me%40corp:se%3Acret@{address(PROXY_MACHINE)}:3128/"


class NetworkTest(LauncherTest):
    def setUp(self):
        super().setUp()
        self.machines = self.enterContext(Machines(4, mbit=0))

    def on(self, machine, *words, **variables):
        spawn = functools.partial(self.machines.start, machine)
        return self.launch(*words, spawn=spawn, **{"WEIGHTMESH_TOKEN": TOKEN, **variables})

    def ip(self, machine, *commands):
        for command in commands:
            self.assertEqual(self.machines.start(machine, ["ip", *command.split()]).wait(), 0)


@needs("networks")
class Proxies(NetworkTest):
    def setUp(self):
        super().setUp()
        command = sys.executable, TRAINER.with_name("connect_proxy.py"), "me@corp:se:cret"
        spawn = functools.partial(self.machines.start, PROXY_MACHINE)
        self.proxy = Launch(self.folder, [*command, address(0)], spawn)
        self.proxy.says("listens")

    def isolate(self, machine):
        """Lets the machine reach only the proxy, and keeps the proxy from its daemon's port."""
        self.ip(machine, "route flush dev wire", f"route add {address(PROXY_MACHINE)} dev wire")
        return functools.partial(self.on, machine, "--port=0")

    def test_two_machines_behind_a_proxy_with_a_password_train_with_a_third(self):
        first = self.on(0, "--replicas=3", TRAINER, 20)
        first.line_for_others()
        by_number = self.isolate(1)(f"--join={address(0)}", TRAINER, 20, https_proxy=URL)
        by_name = self.isolate(2)("--join=first.test", TRAINER, 20, HTTPS_PROXY=URL)
        self.assert_one_model([first, by_number, by_name])
        self.assertNotRegex(by_number.errors() + by_name.errors(), "Trying for|not found|cret")

    def test_each_obstacle_is_named_without_the_password(self):
        self.on(0, "--replicas=2", "sleep", "600").line_for_others()
        run = self.isolate(1)

        def join(url, port=7473, **variables):
            words = f"--join={address(0)}:{port}", "--join-seconds=1", "true"
            return run(*words, https_proxy=url, **variables)

        self.assert_ends(join(URL, no_proxy="a, 10.79.0.0/30"), 1, "has no route")
        self.assertEqual(self.proxy.output(), "")
        for launch, text in (
            (join(URL.replace("me", "you")), "(status 407) wants a valid user and password"),
            (join(URL, port=80), "(status 403) forbids it"),
            (join(URL.replace("3128", "9")), ":9 is out of reach (Connection refused)"),
            (join(URL.replace("http", "socks5")), "https_proxy is not used"),
            (join(URL, WEIGHTMESH_TOKEN="11" * 32), "the token is refused"),
        ):
            self.assert_ends(launch, 1, text)
            self.assertNotIn("cret", launch.errors())

    def test_a_silent_or_refusing_proxy_that_is_not_needed_does_no_harm(self):
        join = f"--join={address(0)}"
        late = self.on(1, join, "--join-seconds=1", "true", https_proxy=URL.replace("me", "you"))
        self.assert_ends(late, JOB_IS_OVER)
        self.proxy.process.send_signal(signal.SIGSTOP)
        first = self.on(0, "--replicas=2", TRAINER, 10, https_proxy=URL)
        first.line_for_others()
        second = self.on(1, join, TRAINER, 10, https_proxy=URL)
        self.assert_one_model([first, second])
        self.assertNotIn("proxy", first.errors() + second.errors())


@needs("networks")
class Moves(NetworkTest):
    def test_all_machines_change_their_addresses_in_turn(self):
        trainer = TRAINER.with_name("job_trainer.py")
        roles = ["--replicas=2"], [f"--join={address(0)}", "--address=wire"]
        launches = [self.on(k, *role, trainer) for k, role in enumerate(roles)]
        before = launches[0].events("mixed", 50)[-1]
        for k, launch in enumerate(launches):
            self.ip(k, "-4 address flush dev wire", f"address add {address(k + 10)}/24 dev wire")
            launch.says(f"its daemon moves to {address(k + 10)}:7473")
            for each in launches:
                after = each.events("mixed", len(each.events("mixed")) + 3)[-1]
                self.assertEqual(after["origin"], before["origin"])
                self.assertGreater(after["training"], before["training"])
        newcomer = self.on(2, f"--join={address(11)}", trainer)
        eventually(lambda: newcomer.events("mixed")[-1]["replicas"] == 3, newcomer.errors)

    def test_which_address_follows_a_lost_one(self):
        code = (
            "import subprocess, sys; from weightmesh.launcher.host.addresses import OwnHost\n"
            "hosts = [OwnHost(*each) for each in eval(sys.argv[1])]\n"
            "for line in sys.argv[2:]:\n"
            "    subprocess.run(['ip', *line.split()], check=True)\n"
            "    print(*(host.find() for host in hosts))"
        )
        self.ip(0, "link add other up type bridge", "address add 10.80.0.1/24 dev other")
        self.ip(0, "address add fd00::1/64 dev wire nodad")
        # Each pair is (host, may_change_interface). The last host is not ours, so it never changes.
        hosts = (address(0), True), (address(0), False), ("fd00::1", True), ("192.0.2.1", True)
        # Each `ip` command, and the addresses of the first three hosts after it.
        steps = {
            "address flush dev wire": "None None None",
            "address add fd00::2/64 dev wire nodad": "None None fd00::2",
            "route add default dev other": "10.80.0.1 None fd00::2",
            "address add 10.79.0.9/24 dev wire": "10.79.0.9 10.79.0.9 fd00::2",
            "address add 10.79.0.1/24 dev wire": "10.79.0.1 10.79.0.1 fd00::2",
        }
        spawn = functools.partial(self.machines.start, 0)
        command = sys.executable, "-c", code, hosts, *steps
        run = Launch(self.folder, command, spawn, env=self.environment())
        self.assert_ends(run, 0)
        self.assertEqual(run.output().splitlines(), [f"{v} 192.0.2.1" for v in steps.values()])


if __name__ == "__main__":
    unittest.main()
