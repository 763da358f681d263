"""TutorialTest: follows a tutorial on machines that are namespaces, with no route to the outside.

The first line of a block of commands says where it runs, as in "# on node-b and node-c" or
"# on node-a, in a second terminal". The build stands in for the installation, whose line
tests/wheel/readme_line.py runs.
"""

import os
import re
import subprocess
import sys

from daemons import BUILD, CHECKOUT, DaemonTest
from launcher.launches import eventually, read_text
from manual.pages import Page, missing_lines, record

_END = "END OF BLOCK\n"
_FAILURE = "A COMMAND HAS FAILED WITH"


class Terminal:
    """A shell, which keeps its variables and its jobs from one block of commands to the next."""

    def __init__(self, test, command, folder, environment):
        self._output = test.new_folder() / "output"
        self._begun = 0
        with self._output.open("w") as output:
            self.process = test.start_process(
                [*command, "bash"],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                cwd=folder,
                env=environment,
                bufsize=0,
            )
        self.run(f"trap 'echo {_FAILURE} $?' ERR")

    def __str__(self):
        return read_text(self._output)

    def begin(self, commands):
        self._begun += 1
        self.process.stdin.write(f"{{\n{commands}\n}} </dev/null; printf '{_END}'\n".encode())

    def output(self):
        """What the last block has printed so far."""
        return str(self).split(_END)[self._begun - 1]

    def says(self, pattern):
        """Waits until the running block prints the pattern, and returns the match."""

        def find():
            has_ended = self.has_ended()
            found = re.search(pattern, self.output())
            assert found or not has_ended, f"the commands have ended without {pattern}:\n{self}"
            return found

        return eventually(find, lambda: f"no {pattern} in:\n{self}")

    def has_ended(self):
        assert self.process.poll() is None, f"the shell has ended:\n{self}"
        return str(self).count(_END) == self._begun

    def finish(self, exit_code=0):
        """Waits for the last block's end, and returns its output."""
        eventually(self.has_ended, self.__str__)
        codes = set(map(int, re.findall(rf"{_FAILURE} (\d+)", self.output())))
        assert codes == {exit_code} - {0}, f"the exit code is not {exit_code}:\n{self}"
        return self.output()

    def run(self, commands):
        self.begin(commands)
        return self.finish()


class Machine:
    """Namespaces with their own name, network and processes, in a folder like a clone."""

    def __init__(self, test, folder, environment):
        self.folder = folder
        (folder / "tmp").mkdir(parents=True)
        (folder / "client").symlink_to(CHECKOUT / "client")
        (folder / "build").mkdir()
        (folder / "build/release").symlink_to(BUILD.resolve())
        self._test, self._terminals = test, {}
        self._environment = {**environment, "HOME": str(folder), "TMPDIR": str(folder / "tmp")}
        unshare = ["unshare", "--mount", "--net", "--uts", "--pid", "--mount-proc", "--kill-child"]
        self.init = Terminal(test, unshare, folder, self._environment)
        self.init.run(f"hostname {folder.name}; mount -t sysfs none /sys; ip link set lo up")

    def terminal(self, name=""):
        if name not in self._terminals:
            pid = self.init.process.pid
            enter = ["nsenter", f"--target={pid}", "--mount", "--net", "--uts", "--wd"]
            enter.append(f"--pid=/proc/{pid}/ns/pid_for_children")
            self._terminals[name] = Terminal(self._test, enter, self.folder, self._environment)
        return self._terminals[name]

    def power_off(self):
        """Cuts the link before killing the processes, so that the other machines get no notice."""
        self.init.run("ip link set wire down")
        self.init.process.kill()


class TutorialTest(DaemonTest):
    def open_page(self, path, *program_folders):
        """Makes the machines that the page introduces, as in "`node-a` at 10.0.0.1"."""
        self.page = Page(path)
        self._folder = self.new_folder()
        environment = self._make_environment(program_folders)
        self._switch = Machine(self, self._folder / "switch", environment)
        self._switch.init.run("ip link add name hub up type bridge")
        addresses = dict(re.findall(r"`(node-.)` at ([\d.]+\d)", self.page.text))
        hosts = "".join(f"{address} {name}\n" for name, address in addresses.items())
        (self._folder / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
        self.machines = {}
        for name, address in addresses.items():
            self.machines[name] = Machine(self, self._folder / name, environment)
            self._connect(name, address)

    def _make_environment(self, program_folders):
        """Returns the shells' environment, with stand-ins for scp, python and weightmesh."""
        scripts = {
            "scp": f'exec cp "${{@:1:$#-1}}" "{self._folder}/$(cut -d: -f1 <<<"${{!#}}")"',
            "python": f'exec "{sys.executable}" "$@"',
            "weightmesh": 'exec python -m weightmesh "$@"',
        }
        for name, text in scripts.items():
            (self._folder / name).write_text(f"#!/bin/bash\n{text}\n")
            (self._folder / name).chmod(0o755)
        path = self._folder, *program_folders, os.environ["PATH"], "/usr/sbin", "/sbin"
        return {
            "PATH": ":".join(map(str, path)),
            "PYTHONPATH": str(CHECKOUT / "client/python"),
            "PYTHONDONTWRITEBYTECODE": "1",
            "WEIGHTMESH_LIBRARY": str(BUILD.resolve() / "lib/libweightmesh.so"),
            "WEIGHTMESH_PROGRAMS": str(BUILD.resolve() / "bin"),
            "OMP_NUM_THREADS": "1",  # the machines share their cores
            "CUDA_VISIBLE_DEVICES": "",  # the pages show the output of machines without a GPU
        }

    def _connect(self, name, address):
        machine, switch = self.machines[name].init, self._switch.init
        link = f"wire netns {machine.process.pid} type veth peer {name} netns {switch.process.pid}"
        subprocess.run(["ip", "link", "add", *link.split()], check=True)
        switch.run(f"ip link set {name} master hub up")
        machine.run(f"ip address add {address}/24 dev wire; ip link set wire up")
        machine.run(f"mount --bind {self._folder}/hosts /etc/hosts")

    def terminals_of(self, commands):
        places, terminal = re.match(r"# on ([^,\n]+)(.*)", commands).groups()
        names = self.machines if places == "all machines" else places.split(" and ")
        return [self.machines[name].terminal(terminal) for name in names]

    def begin(self, commands=None):
        """Starts the page's next block of commands, or the given one. Returns its terminals."""
        commands = commands or self.page.take("sh")
        terminals = self.terminals_of(commands)
        for terminal in terminals:
            terminal.begin(commands)
        return terminals

    def complete(self, commands=None):
        """Like `begin`, but waits for the end and returns the output."""
        return "".join(terminal.finish() for terminal in self.begin(commands))

    def assert_shown(self, output):
        """Asserts that the lines of the page's next block appear in `output`."""
        record(output)
        self.assertEqual(missing_lines(self.page.take("text"), output), [], output)

    def await_shown(self, read):
        """Like `assert_shown`, but polls read() until they appear. Returns its last result."""
        shown, outputs = self.page.take("text"), [""]

        def is_complete():
            outputs[0] = read()
            return not missing_lines(shown, outputs[0])

        eventually(is_complete, lambda: f"no {missing_lines(shown, outputs[0])} in\n{outputs[0]}")
        record(outputs[0])
        return outputs[0]
