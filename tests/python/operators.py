"""Operator: plays a user who requests a checkpoint and then a stop while a test's trainers run.

It runs the real weightmeshctl against the test's daemon. The commands wait in a shell until `begin`
is called, so a forked trainer can trigger them at a chosen step.
"""

import json
import subprocess

from daemons import BUILD

_SCRIPT = 'for action in checkpoint stop; do "$@" $action >"$0/$action.json" || exit; done'


class Operator:
    """Make it in the test's process. A trainer's process may call `begin`."""

    def __init__(self, test):
        self._test, self._folder = test, test.new_folder()
        ctl = BUILD / "bin/weightmeshctl", f"--daemon={test.daemon.address}", "--output=json"
        command = "sh", "-c", f"read line; {_SCRIPT}", self._folder, *ctl
        self._process = test.start_process(command, stdin=subprocess.PIPE, bufsize=0)

    def begin(self):
        self._process.stdin.write(b"\n")

    def saves(self):
        """Waits for both commands.

        Returns, for each, the (step, path) that every replica has saved.
        """
        self._test.assertEqual(self._process.wait(), 0)
        texts = [(self._folder / f"{each}.json").read_text() for each in ("checkpoint", "stop")]
        replies = [json.loads(text)["replicas"] for text in texts]
        return [[(int(save["step"]), save["path"]) for save in reply] for reply in replies]
