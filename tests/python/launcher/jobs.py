"""JobTest, the base class for tests of jobs with several machines.

Each machine is a loopback address of its own, on which `weightmesh run` starts job_trainer.py.
"""

import pathlib
import socket

from launcher.launcher_test import TOKEN, LauncherTest

TRAINER = pathlib.Path(__file__).resolve().with_name("job_trainer.py")
JOB_IS_OVER = 80


class JobTest(LauncherTest):
    """Machine 0 is the first one. All have the same port, and the same token file."""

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
        role = f"--join=127.0.0.1:{self.port}" if machine else f"--replicas={replicas}"
        place = f"--address=127.0.0.{machine + 1}", f"--port={self.port}"
        return f"--token-file={self.token_file}", role, *place, *options

    def start(self, machine, *arguments, replicas=2, options=()):
        """`arguments` are the trainer's, and `options` the launcher's."""
        return self.launch(*self.line(machine, *options, replicas=replicas), TRAINER, *arguments)

    def assert_goes_on(self, launch, before):
        """Its trainer has entered with the weights of the event `before`, or later, and mixes."""
        entered = launch.events("entered")[-1]
        self.assertEqual(entered["origin"], before["origin"])
        self.assertGreaterEqual(entered["step"], before["step"])
        self.assertGreater(entered["training"], 0)
        launch.events("mixed")
