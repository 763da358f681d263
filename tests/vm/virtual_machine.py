"""A machine in QEMU with Debian's kernel. It sees the host's files read-only, and no network.

The RDMA and Kubernetes tests use it for kernel features that the host may lack. A shell in the
machine reads commands from a serial port, the *keyboard*. Output and exit codes come back as files
in a shared folder, which the machine sees as /mnt.
"""

from __future__ import annotations

import itertools
import shutil
import socket
import subprocess
import time
from pathlib import Path
from typing import Callable
from collections.abc import Sequence

HERE = Path(__file__).resolve().parent
MODULES_FOR_ROOT = ("virtio_pci", "9pnet_virtio", "9p")
# A test that waits this long has failed, even on a loaded host.
PATIENCE_S = 120


def wait_for(
    condition: Callable[[], object], what: str, pause_s: float = 0.1, patience_s: float = PATIENCE_S
) -> None:
    end = time.monotonic() + patience_s
    while not condition():
        if time.monotonic() > end:
            raise AssertionError(f"waited in vain for {what}")
        time.sleep(pause_s)


def read(file: Path) -> str:
    return file.read_text(errors="replace") if file.exists() else ""


class Process:
    """A command of bash that runs in a machine. Its output goes to a file of the host."""

    _numbers = itertools.count(1)

    def __init__(self, machine: VirtualMachine, command: str) -> None:
        self.machine = machine
        self.command = command
        self.name = f"process{next(self._numbers)}"
        files = f"/mnt/{self.name}"
        machine.type(
            f"(({command}) &>{files}.log & echo $! >{files}.pid; wait $!; echo $? >{files}.exit) &"
        )

    def _file(self, ending: str) -> str:
        return read(self.machine.folder / f"{self.name}.{ending}")

    def output(self) -> str:
        return self._file("log")

    def ended(self) -> bool:
        return self._file("exit").endswith("\n")

    def pid(self) -> int:
        wait_for(lambda: self._file("pid").endswith("\n"), f"the start of {self.command}")
        return int(self._file("pid"))

    def wait(self) -> int:
        wait_for(self.ended, f"the end of {self.command}")
        return int(self._file("exit"))

    def wait_for(self, text: str, more: int = 1, after: int = 0) -> None:
        """Waits until `text` occurs `more` times in the output from position `after` on."""

        def printed() -> bool:
            return self.output().count(text, after) >= more

        wait_for(lambda: self.ended() or printed(), f"'{text}' from {self.command}")
        if not printed():
            raise AssertionError(f"{self.command} ended with {self.wait()} before '{text}'")

    def wait_for_new(self, text: str, more: int = 1) -> None:
        self.wait_for(text, more, after=len(self.output()))

    def stop(self, signal: str = "TERM") -> int:
        """REQUIRES: the command has replaced its shell, by exec."""
        if not self.ended():
            self.machine.type(f"kill -{signal} {self.pid()}")
        return self.wait()


class VirtualMachine:
    """It makes `self.folder` in `folder`, and sees it as /mnt. `hardware` has options for QEMU,
    which may name the open `files`. Call wait_for_boot before the first command."""

    def __init__(
        self,
        number: int,
        folder: Path,
        modules: Sequence[str],
        hardware: Sequence[str],
        files: Sequence[int] = (),
    ) -> None:
        self.folder = folder / f"machine{number}"
        self.folder.mkdir()
        debian = Path(subprocess.check_output([HERE / "download.sh"], text=True).strip())
        make_initramfs(debian, self.folder, [*MODULES_FOR_ROOT, *modules])
        self._keyboard, serial = socket.socketpair()
        share = "local,security_model=none,multidevs=remap"
        options = {
            "-display": ["none"],
            "-kernel": [str(next(debian.glob("boot/vmlinuz-*")))],
            "-initrd": [str(self.folder / "initramfs")],
            # The self-tests of the ciphers take many seconds in an emulator.
            "-append": [
                f"console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests number={number}"
            ],
            "-chardev": [f"socket,id=keyboard,fd={serial.fileno()}"],
            "-serial": [f"file:{self.folder}/console", "chardev:keyboard"],
            "-virtfs": [
                f"{share},mount_tag=host,path=/,readonly=on",
                f"{share},mount_tag=folder,path={self.folder}",
            ],
        }
        words = [word for name, many in options.items() for one in many for word in (name, one)]
        self._qemu = subprocess.Popen(
            ["qemu-system-x86_64", "-nodefaults", "-no-reboot", *words, *hardware],
            stdin=subprocess.DEVNULL,
            pass_fds=(serial.fileno(), *files),
        )
        serial.close()

    def wait_for_boot(self) -> None:
        booted = self.folder / "booted"
        wait_for(lambda: booted.exists() or self._qemu.poll() is not None, "the boot")
        if not booted.exists():
            raise AssertionError(f"the machine did not boot:\n{read(self.folder / 'console')}")
        self.run("ip link set lo up")

    def type(self, line: str) -> None:
        self._keyboard.sendall(f"{line}\n".encode())

    def run(self, command: str) -> str:
        """Returns the output of a command that must succeed."""
        process = Process(self, command)
        if process.wait() != 0:
            raise AssertionError(f"{command} failed:\n{process.output()}")
        return process.output()

    def turn_off(self) -> None:
        self._qemu.kill()
        self._qemu.wait()
        self._keyboard.close()


def make_initramfs(debian: Path, folder: Path, names: list[str]) -> None:
    """Packs busybox, init.sh and the kernel modules `names`, with their dependencies in order."""
    modules = next(debian.glob("lib/modules/*"))
    needs = dict(line.split(":") for line in (modules / "modules.dep").read_text().splitlines())
    by_name = {Path(file).stem: file for file in needs}
    root = folder / "root"
    (root / "host").mkdir(parents=True)
    order: list[str] = []

    def add(file: str) -> None:
        if Path(file).name not in order:
            for needed in needs[file].split():
                add(needed)
            order.append(Path(shutil.copy(modules / file, root)).name)

    for name in names:
        add(by_name[name])
    (root / "modules").write_text("".join(f"{name}\n" for name in order))
    shutil.copy(debian / "bin/busybox", root)
    Path(shutil.copy(HERE / "init.sh", root / "init")).chmod(0o755)
    archive = subprocess.run(
        [debian / "bin/busybox", "cpio", "-o", "-H", "newc"],
        cwd=root,
        input="\n".join(file.name for file in root.iterdir()).encode(),
        capture_output=True,
        check=True,
    )
    (folder / "initramfs").write_bytes(archive.stdout)
    shutil.rmtree(root)
