"""FrameworkTest: the base class for tests of Lightning and transformers under --ddp.

It runs framework_scripts.py on two machines, which are real launchers on this host. The scripts
record *notes* for the test to read. They train slowly until the file `hurry` exists, so that the
test has time to kill and restart a machine.
"""

import contextlib
import http.client
import json

from ddp.ddp_jobs import FRAMEWORKS, DdpTest
from launcher.launches import eventually

STEPS, EPOCH_STEPS = 320, 40


class FrameworkTest(DdpTest):
    def assert_has_learned(self):
        ((_, step, loss),) = self.assert_equal_on([0, 1], "last")
        self.assertEqual(step, STEPS)
        self.assertLess(loss, 0.01)

    def await_shown_loss(self, launch):
        """Waits until the daemon's status page shows a training loss."""
        page = launch.says(r"http://(\S+) shows")[1]

        def find():
            with contextlib.closing(http.client.HTTPConnection(page)) as connection:
                connection.request("GET", "/api/status")
                return any(run.get("loss") for run in json.load(connection.getresponse())["runs"])

        eventually(find, launch.__str__)

    def comes_back(self, framework, lost):
        """Kills the machine `lost`, starts it again, and checks that it rejoins at the run's step.

        Returns the sample numbers that both ranks have used, for each step since the return.
        """
        words = "--keep-going", FRAMEWORKS, framework
        launches = [self.machine(k, *words, count=2) for k in range(2)]
        self.await_note(launches[lost], lost, "step", 3)
        launches[lost].kill()
        before = len(self.notes(lost, "step"))
        launches[lost] = self.machine(lost, FRAMEWORKS, framework, count=2)
        step = int(launches[lost].says(rf"as node rank {lost}, from step (\d+) on")[1])
        self.await_shown_loss(launches[1 - lost])
        (self.folder / "hurry").touch()
        for launch in launches:
            self.assert_ends(launch, 0)
            self.assertNotIn("differs from", launch.errors())
        self.assert_has_learned()
        # Each note is [step, learning rate, sample numbers].
        own = self.notes(lost, "step")[before:]
        others = self.notes(1 - lost, "step")
        self.assertEqual([each[0] for each in others], list(range(STEPS)))
        self.assertEqual([each[:2] for each in own], [each[:2] for each in others[step:]])
        self.assertEqual(self.notes(lost, "name")[-1], self.notes(1 - lost, "name")[0])
        return [first[2] + second[2] for first, second in zip(own, others[step:])]
