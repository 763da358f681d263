"""SharedMachines: the base class of tests in which several users share a few machines.

The machines are network namespaces. Each program sees the users, groups and host names of this
file in /etc, and the machine's own files are not changed.
"""

import functools
import os
import pathlib
import re
import shutil
import sys
import tempfile
from typing import NamedTuple

HERE = pathlib.Path(__file__).resolve().parent
sys.path += [str(HERE.parent / "python"), str(HERE.parents[1] / "client/python/examples")]

from daemons import BUILD, CHECKOUT, DaemonTest  # noqa: E402
from launcher.launches import Launch  # noqa: E402
from machines import Machines  # noqa: E402

# The checkout whose configurations and Python package are tested.
SHIPPED = pathlib.Path(os.environ.get("WEIGHTMESH_TEST_CHECKOUT", CHECKOUT))
TRAINER = sys.executable, HERE / "known_trainer.py"
USERS = {"root": 0, "weightmesh": 4710, "member": 4711, "stranger": 4712, "prometheus": 4713}
USERS["container"] = 65532
# Prints the status and the body of an answer, or "0" if nothing listens.
GET = """
import http.client, sys
try:
    connection = http.client.HTTPConnection(sys.argv[1], timeout=60)
    connection.request("GET", sys.argv[2])
    answer = connection.getresponse()
    print(answer.status, answer.read().decode())
except ConnectionRefusedError:
    print(0, "")
"""
# Runs its arguments as under gVisor, where socket(AF_NETLINK, _, NETLINK_SOCK_DIAG) fails.
WITHOUT_SOCK_DIAG = """
import errno, os, seccomp, socket, sys
rules = seccomp.SyscallFilter(seccomp.ALLOW)
arguments = seccomp.Arg(0, seccomp.EQ, socket.AF_NETLINK), seccomp.Arg(2, seccomp.EQ, 4)
rules.add_rule(seccomp.ERRNO(errno.EPROTONOSUPPORT), "socket", *arguments)
rules.load()
os.execvp(sys.argv[1], sys.argv[1:])
"""


class Place(NamedTuple):
    """A user on a machine."""

    machine: int
    user: str


def address_v6(machine):
    return f"fd79::{machine + 1}"


class SharedMachines(DaemonTest):
    """Three machines. Each user has a group of the same name, and `member` is in `weightmesh`."""

    has_sock_diag = True

    def setUp(self):
        self.machines = self.enterContext(Machines(3, mbit=0))
        self.folder = self.machines.folder
        self.folder.chmod(0o755)
        self.launches = []
        # Other users may be unable to enter the build folder.
        self.bin = self.folder / "bin"
        self.bin.mkdir()
        for name in "weightmeshd", "weightmeshctl":
            shutil.copy(BUILD / "bin" / name, self.bin)
        self._etc = self.folder / "etc"
        self._etc.mkdir()
        users = [f"{name}:x:{id_}:{id_}::/:/bin/false\n" for name, id_ in USERS.items()]
        (self._etc / "passwd").write_text("".join(users))
        members = {"weightmesh": "member"}
        groups = [f"{name}:x:{id_}:{members.get(name, '')}\n" for name, id_ in USERS.items()]
        (self._etc / "group").write_text("".join(groups))
        self.name_hosts({})

    def name_hosts(self, names):
        """`names` has the host name of each address."""
        lines = [f"{ip} {name}\n" for ip, name in {"127.0.0.1": "localhost", **names}.items()]
        (self._etc / "hosts").write_text("".join(lines))

    def add_ipv6(self):
        for machine in range(self.machines.count):
            words = "ip", "address", "add", f"{address_v6(machine)}/64", "nodad", "dev", "wire"
            self.output(Place(machine, "root"), *words)

    def home(self, place):
        """A new folder of the user, which all others may read."""
        folder = pathlib.Path(tempfile.mkdtemp(dir=self.folder))
        folder.chmod(0o755)
        os.chown(folder, USERS[place.user], USERS[place.user])
        return folder

    def start(self, place, *command, cwd=None, **variables):
        mounts = 'for file in "$0"/*; do mount --bind "$file" "/etc/${file##*/}" || exit; done'
        user = USERS[place.user]
        become = "setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups"
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(SHIPPED / "client/python"),
            "PYTHONDONTWRITEBYTECODE": "1",
            "WEIGHTMESH_LIBRARY": os.environ["WEIGHTMESH_LIBRARY"],
            "WEIGHTMESH_PROGRAMS": str(self.bin),
            **variables,
        }
        sandbox = () if self.has_sock_diag else ("/usr/bin/python3", "-c", WITHOUT_SOCK_DIAG)
        words = *sandbox, "sh", "-c", f'{mounts}; exec "$@"', self._etc, *become, *command
        spawn = functools.partial(self.machines.start, place.machine)
        self.launches.append(Launch(self.folder, words, spawn, env=environment, cwd=cwd or "/"))
        return self.launches[-1]

    def output(self, place, *command, **variables):
        """Runs a command that must succeed."""
        launch = self.start(place, *command, **variables)
        self.assertEqual(launch.wait(), 0, launch)
        return launch.output()

    def daemon(self, place, *options, state=None, **variables):
        """Starts weightmeshd in a new folder, and sets its `socket`, `address` and `place`."""
        folder = self.home(place)
        socket = folder / "attach.sock"
        own = f"--state-directory={state or folder}/state", f"--attach-socket={socket}"
        daemon = self.start(place, self.bin / "weightmeshd", *options, *own, **variables)
        daemon.address = daemon.says(r" serves at (\S+);")[1]
        daemon.socket, daemon.place = socket, place
        return daemon

    def ctl(self, place, *words, **variables):
        """Runs weightmeshctl to its end."""
        launch = self.start(
            place, self.bin / "weightmeshctl", "--timeout-ms=60000", *words, **variables
        )
        launch.wait()
        return launch

    def get(self, place, page, path):
        """The status and the body of an HTTP answer. The status is 0 if nothing listens."""
        answer = self.output(place, "/usr/bin/python3", "-c", GET, page, path)
        status, _, body = answer.partition(" ")
        return int(status), body

    def train(self, daemons):
        """Starts a trainer at each daemon, and waits until all have exchanged weights."""
        job = {"WEIGHTMESH_RUN_ID": "private-run", "WEIGHTMESH_REPLICAS_MIN": str(len(daemons))}
        trainers = [
            self.start(
                Place(daemon.place.machine, "root"),
                *TRAINER,
                WEIGHTMESH_SOCKET=str(daemon.socket),
                WEIGHTMESH_REPLICA_PREFIX=f"replica{number}",
                **job,
            )
            for number, daemon in enumerate(daemons)
        ]
        for trainer in trainers:
            trainer.says("^mixed")

    def open_ports(self, machine):
        """The addresses at which TCP or UDP listens, in their shortest form."""
        rows = self.output(Place(machine, "root"), "ss", "--no-header", "--listening", "-tun")
        ports = (row.split()[4] for row in rows.splitlines())
        return {re.sub(r"\[::ffff:([\d.]+)\]", r"\1", port) for port in ports}

    def logs(self):
        """All that any program of this test has printed."""
        return "".join(launch.errors() + launch.output() for launch in self.launches)
