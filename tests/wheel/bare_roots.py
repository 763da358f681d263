"""The wheels on bare Debian 11 to 13, as a user without root, on three machines with one NAT.

Usage: bare_roots.py WHEELS [SUITE]...      the folder of the wheels; all three by default

It needs root, debootstrap, iproute2 and iptables. The roots have only Python and git, and stay in a
cache. It prints the time from `weightmesh run` to the first round, beyond the script's own start.
"""

# The docstring above is the usage text. This script checks that the built wheels install and train
# on minimal systems. A *root* is a Debian made by debootstrap, and a *machine* is a network
# namespace that enters it by chroot. A *round* is one exchange of weights.

import functools
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
for folder in ("client/python/examples", "tests/bench/links", "tests/python", "tests/testing"):
    sys.path.insert(0, str(ROOT / folder))

from launcher.launches import TRAINER, Launch, lives  # noqa: E402
from machine import lack  # noqa: E402
from sites import Site, Sites  # noqa: E402

CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache")
INSTALL_SECONDS_MAX = 60
START_SECONDS_MAX = 5
USER = 4321
STEPS = 50
# Arguments: the root, the folders for /home and /tmp, and the command. The mounts end with it.
ENTER = f"""
root=$1 home=$2 tmp=$3 && shift 3
for name in dev proc sys; do mount --rbind /$name "$root/$name"; done
mount --bind "$home" "$root/home" && mount --bind "$tmp" "$root/tmp"
exec chroot --userspec={USER}:{USER} --groups={USER} "$root" \\
  env -i --chdir=/home HOME=/home PATH=/home/venv/bin:/usr/bin "$@"
"""


def bare_root(suite):
    root = CACHE / "weightmesh/bare-roots" / suite
    if not root.exists():
        draft = root.with_suffix(f".{os.getpid()}")
        draft.mkdir(parents=True)
        # In a mount namespace of its own, so that a failure leaves no mount behind.
        command = ["unshare", "--mount", "debootstrap", "--variant=minbase"]
        try:
            subprocess.run(
                [*command, "--include=python3-venv,git,ca-certificates", suite, draft],
                stdout=subprocess.DEVNULL,
                check=True,
            )
            draft.rename(root)
        finally:
            shutil.rmtree(draft, ignore_errors=True)
    return root


class User:
    """An unprivileged user, who has one home on all machines, and a /tmp on each."""

    def __init__(self, machines, root):
        self._machines, self._root = machines, root
        self.home = machines.folder / "home"
        self.temporary = [machines.folder / f"tmp{k}" for k in range(machines.count)]
        for folder in (self.home, *self.temporary):
            folder.mkdir()
            os.chown(folder, USER, USER)

    def start(self, k, *command):
        enter = "unshare", "--mount", "sh", "-ec", ENTER, "sh", self._root, self.home
        spawn = functools.partial(self._machines.start, k)
        return Launch(self._machines.folder, [*enter, self.temporary[k], *command], spawn)

    def run(self, *command):
        launch = self.start(0, *command)
        assert launch.wait() == 0, str(launch)

    def install(self, wheels):
        """Returns the seconds that pip takes."""
        shutil.copytree(wheels, self.home / "wheels")
        shutil.copy(TRAINER, self.home / "train.py")
        self.run("python3", "-m", "venv", "venv")
        (python,) = (self.home / "venv/lib").glob("python3.*")
        download = [sys.executable, "-m", "pip", "download", "--quiet", "--only-binary=:all:"]
        download += [f"--python-version={python.name[len('python') :]}", "numpy"]
        subprocess.run([*download, f"--dest={self.home}/wheels"], check=True)
        began = time.monotonic()
        self.run(
            "pip", "install", "--no-index", "--find-links=wheels", "weightmesh[daemon]", "numpy"
        )
        return time.monotonic() - began

    def assert_one_model(self, launches, each):
        ends = []
        for launch in launches:
            assert launch.wait() == 0, str(launch)
            ends += launch.events("end", each)
        assert all(end["agreed"] for end in ends), ends
        assert all(abs(end["weight"] - ends[0]["weight"]) < 0.003 for end in ends), ends
        assert not [file for folder in self.temporary for file in folder.iterdir()]


def seconds_to_first_round(launches, each):
    """From the first command to the last replica's first round, without the scripts' own start."""
    mixed = max(event["at"] for launch in launches for event in launch.events("mixed", each))
    ready = [event for launch in launches for event in launch.events("ready", each)]
    return mixed - launches[0].began - max(ready, key=lambda event: event["at"])["own_start"]


def train_locally(user):
    launch = user.start(0, "weightmesh", "run", "--local", 4, "train.py", STEPS)
    user.assert_one_model([launch], each=4)
    return seconds_to_first_round([launch], each=4)


def start_three(user, *arguments):
    first = user.start(0, "weightmesh", "run", "--replicas", 3, "train.py", *arguments)
    line = first.line_for_others()
    return [first, user.start(1, *line), user.start(2, *line)]


def train_on_three(user):
    launches = start_three(user, STEPS)
    user.assert_one_model(launches, each=1)
    return seconds_to_first_round(launches, each=1)


def replace_the_first(user):
    """Kills the first machine, and joins a new one through the second. A wrong token must fail."""
    first, *others = start_three(user)
    for launch in (first, *others):
        launch.events("mixed")
    file = user.home / os.path.relpath(first.join_options()[1], "/home")
    token = file.read_text().strip()
    member = others[0].says(r"--join (\S+)\n")[1]
    first.kill()
    wrong = user.start(0, "weightmesh", "run", f"--join={token[::-1]}@{member}", "train.py")
    assert wrong.wait() == 1 and "the token is refused" in wrong.errors(), str(wrong)
    late = user.start(0, "weightmesh", "run", f"--join={token}@{member}", "train.py")
    assert late.events("mixed")[0]["step"] > 1
    for launch in (late, *others):
        pids = launch.descendants()
        launch.process.terminate()
        assert launch.wait() == 128 + signal.SIGTERM and not any(map(lives, pids)), str(launch)
    assert not [file for folder in user.temporary for file in folder.iterdir()]


def main(wheels, *suites):
    if reason := lack("networks", "iptables", "program:debootstrap"):
        sys.exit(f"bare_roots.py cannot run, because {reason}")
    slowest = 0
    for suite in suites or ("bullseye", "bookworm", "trixie"):
        root = bare_root(suite)
        with Sites([Site.OPEN, Site.OPEN, Site.DIALS_OUT]) as machines:
            user = User(machines, root)
            installing = user.install(wheels)
            assert installing < INSTALL_SECONDS_MAX, f"pip takes {installing:.0f} s"
            local, three = train_locally(user), train_on_three(user)
            replace_the_first(user)
        print(
            f"Debian {(root / 'etc/debian_version').read_text().strip()}: "
            f"pip takes {installing:.0f} s, and the first round comes "
            f"after {local:.1f} s with --local 4, and after {three:.1f} s on three machines",
            flush=True,
        )
        slowest = max(slowest, local, three)
    if slowest > START_SECONDS_MAX:
        sys.exit(f"FAILED: a start may take {START_SECONDS_MAX} s")


if __name__ == "__main__":
    if not sys.argv[1:]:
        sys.exit(__doc__)
    main(*sys.argv[1:])
