"""Runs the commands of deploy/docs/getting-started.md in two network namespaces.

The build stands in for the installation, whose line tests/wheel/readme_line.py runs. With
WEIGHTMESH_TEST_INSTALLED the programs in PATH are used.
"""

import os
import re
import signal
import subprocess
import sys
import unittest

from daemons import BUILD, CHECKOUT, DaemonTest
from launcher.launches import eventually, read_text
from machine import needs

import torch

README = (CHECKOUT / "README.md").read_text(encoding="utf-8")
PAGE = (CHECKOUT / "deploy/docs/getting-started.md").read_text(encoding="utf-8")
BLOCKS = re.findall(r"(?ms)^```sh\n# on (\S+)\n(.*?)^```", PAGE)
ADDRESSES = dict(re.findall(r"`(node-.)` at ([\d.]+\d)", PAGE))


class Shell:
    """A user's shell on a machine with a name, a network and a home folder of its own."""

    def __init__(self, test, home, environment):
        self.home = home
        self._output = home.with_suffix(".output")
        self._begun = 0
        home.mkdir()
        with self._output.open("w") as output:
            self.process = test.start_process(
                ["unshare", "--mount", "--net", "--uts", "bash", "-e"],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                cwd=home,
                env={**environment, "HOME": str(home)},
                start_new_session=True,
            )
        test.addCleanup(os.killpg, self.process.pid, signal.SIGKILL)
        self.run(f"hostname {home.name}; mount -t sysfs none /sys; ip link set lo up")

    def __str__(self):
        return read_text(self._output) + read_text(self.home / "daemon.log")

    def begin(self, commands):
        self._begun += 1
        self.process.stdin.write(f"{commands}\necho END OF BLOCK\n".encode())
        self.process.stdin.flush()

    def finish(self):
        """Returns the output of the last commands."""

        def find():
            outputs = read_text(self._output).split("END OF BLOCK\n")
            assert self.process.poll() is None, f"a command has failed: {self}"
            return outputs[self._begun - 1 : -1]

        return eventually(find, self.__str__)[0]

    def run(self, commands):
        self.begin(commands)
        return self.finish()


@needs("networks")
class GettingStarted(DaemonTest):
    def setUp(self):
        folder = self.new_folder()
        scripts = {"scp": f'exec cp "$1" "$2" "{folder}/${{3%:}}"'}
        scripts["python"] = f'exec "{sys.executable}" -B "$@"'
        for name, text in scripts.items():
            (folder / name).write_text(f"#!/bin/sh\n{text}\n")
            (folder / name).chmod(0o755)
        environment = {"PATH": f"{folder}:{os.environ['PATH']}:/usr/sbin:/sbin"}
        environment["OMP_NUM_THREADS"] = "1"  # the machines share their cores
        if not os.environ.get("WEIGHTMESH_TEST_INSTALLED"):
            environment["PATH"] = f"{BUILD}/bin:{environment['PATH']}"
            environment["PYTHONPATH"] = str(CHECKOUT / "client/python")
            environment["WEIGHTMESH_LIBRARY"] = os.environ["WEIGHTMESH_LIBRARY"]
        self.shells = {name: Shell(self, folder / name, environment) for name in ADDRESSES}
        first, second = self.shells.values()
        first.run(f"ip link add wire type veth peer name wire netns {second.process.pid}")
        script = re.search(r"(?ms)^```python\n(.*?)^```", README)[1]
        for name, shell in self.shells.items():
            shell.run(f"ip address add {ADDRESSES[name]}/24 dev wire; ip link set wire up")
            (shell.home / "train.py").write_text(script, encoding="utf-8")

    def test_its_commands_lead_to_two_trainers_with_one_model(self):
        self.assertEqual(len(BLOCKS), PAGE.count("```sh"))
        (_, install), *blocks = BLOCKS
        self.assertIn(install.strip(), README)
        outputs = "".join(self.run_block(*block) for block in blocks)

        first, second = re.findall(r"accuracy ([\d.]+)%", outputs)
        self.assertEqual(first, second)
        self.assertGreater(float(first), 95)
        self.assertNotRegex(outputs, "same batches|replaced|alone|no consensus|Warning")
        models = [torch.load(shell.home / "model.pt") for shell in self.shells.values()]
        torch.testing.assert_close(models[0]["model"], models[1]["model"], rtol=0, atol=0)
        self.assertTrue(models[0]["is_agreed"])
        for shell in self.shells.values():
            self.assertIn(" stopped", str(shell))

    def run_block(self, place, commands):
        shells = list(self.shells.values()) if place == "both" else [self.shells[place]]
        if commands.endswith("topology\n"):  # "after a moment"
            both = r"(?s)(10\.0\.0\.[12]:7473.*){2}"
            eventually(lambda: re.search(both, shells[0].run(commands)), shells[0].__str__)
        for shell in shells:
            shell.begin(commands)
        if commands.endswith("&\n"):
            log = shells[0].home / "daemon.log"
            ends = "shows the mesh|weightmeshd: "
            start = eventually(lambda: re.search(ends, read_text(log)), shells[0].__str__)
            self.assertEqual(start[0], "shows the mesh", shells[0])
        return "".join(shell.finish() for shell in shells)


if __name__ == "__main__":
    unittest.main()
