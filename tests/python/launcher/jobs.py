"""JobTest, the base class for tests of jobs with several machines.

Each machine is a loopback address of its own, on which `weightmesh run` starts job_trainer.py.

A launcher's *events* are the lines of JSON that its trainer prints. In them, `origin` tells from
which initial weights the model descends, and `training` how many steps it contains.
"""

import pathlib
import socket

from launcher.launcher_test import TOKEN, LauncherTest

TRAINER = pathlib.Path(__file__).resolve().with_name("job_trainer.py")
# The launcher's exit code if its job has been stopped or has ended.
JOB_IS_OVER = 80


class JobTest(LauncherTest):
    """Machine 0 opens the job, and the others join it. All use the same port and token file."""

    def setUp(self):
        super().setUp()
        kept = self.enterContext(socket.socket())  # no other test gets this port
        kept.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        kept.bind(("0.0.0.0", 0))
        self.port = kept.getsockname()[1]
        self.token_file = self.folder / "token"
        self.token_file.write_text(TOKEN)
        self.checkpoint = self.folder / "model.npz"

    def line(self, machine, *options, replicas=2):
        """Returns the launcher's options for one machine."""
        role = f"--join=127.0.0.1:{self.port}" if machine else f"--replicas={replicas}"
        place = f"--address=127.0.0.{machine + 1}", f"--port={self.port}"
        return f"--token-file={self.token_file}", role, *place, *options

    def start(self, machine, *arguments, replicas=2, options=()):
        """`arguments` are the trainer's, and `options` the launcher's."""
        return self.launch(*self.line(machine, *options, replicas=replicas), TRAINER, *arguments)

    def assert_goes_on(self, launch, before):
        """Asserts that the trainer has continued from the event `before`, and syncs with a peer."""
        entered = launch.events("entered")[-1]
        self.assertEqual(entered["origin"], before["origin"])
        self.assertGreaterEqual(entered["step"], before["step"])
        self.assertGreater(entered["training"], 0)
        launch.events("mixed")
