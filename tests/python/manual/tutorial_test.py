"""Follows client/docs/tutorial.md: a DDP job loses rank 0, gets a machine, stops and resumes.

The job has more epochs than the test waits for, so no step depends on the machines' speed.

The test runs the page's blocks of commands in order, on machines that are namespaces. `begin`
starts the next block, and `complete` also waits for it. `await_shown` and `assert_shown` check that
the page's next sample output really appears.
"""

import re
import unittest

from launcher.launches import eventually
from machine import needs
from manual.pages import Page
from manual.tutorials import TutorialTest

# The launcher's exit code after an operator's stop.
STOPPED = 80


def last_epoch(output):
    return int(re.findall(r"epoch (\d+): test accuracy", output)[-1])


@needs("networks")
class Tutorial(TutorialTest):
    def test_the_job_survives_a_machine_and_resumes(self):
        self.open_page("client/docs/tutorial.md")
        readme = Page("README.md").text
        for line in self.page.take("sh").splitlines()[1:]:
            self.assertIn(line, readme)

        self.start_job()
        self.read_status()
        self.lose_first_machine()
        self.add_machine()
        self.resume_job(self.stop_job())
        self.assertEqual(self.page.left, [])

    def start_job(self):
        self.complete()
        (self.first,) = self.begin()
        self.await_shown(self.first.output)
        self.others = self.begin()
        self.first.says("epoch 2: ")
        output = self.await_shown(self.first.output)
        self.assertIn("training on 3 ranks", output)
        self.assertNotRegex(output + self.others[0].output(), "Warning|differ|no average")

    def read_status(self):
        line = self.page.take("sh")
        self.assertIn("3 replicas", self.await_shown(lambda: self.complete(line)))

    def lose_first_machine(self):
        copies = self.machines["node-a"].folder.parent
        eventually(lambda: list(copies.glob("node-[bc]/.weightmesh-saves-*.backup")), str)
        self.machines["node-a"].power_off()
        found = eventually(
            lambda: [each for each in self.others if "training on 2 ranks" in each.output()],
            self.others[0].__str__,
        )
        (self.first,) = found  # the new rank 0
        self.await_shown(self.first.output)

    def add_machine(self):
        self.complete()
        self.others += self.begin()
        restart = self.first.says(r"(?s)(.*)on 3 ranks.*resuming after epoch (\d+)\n.*epoch \d+: ")
        self.assertEqual(int(restart[2]), last_epoch(restart[1]), "epochs were repeated")
        self.await_shown(self.others[-1].output)
        self.await_shown(self.first.output)

    def stop_job(self):
        self.assert_shown(self.complete())
        for terminal in self.others:
            terminal.finish(STOPPED)
        self.assert_shown(output := self.first.output())
        return last_epoch(output)

    def resume_job(self, epoch):
        (first,) = self.begin()
        self.begin()
        accuracy = first.says(rf"epoch {epoch + 1}: test accuracy ([\d.]+)%")[1]
        self.assertIn(f"resuming after epoch {epoch}\n", self.await_shown(first.output))
        self.assertGreater(float(accuracy), 87)  # the first epoch reaches about 80


if __name__ == "__main__":
    unittest.main()
