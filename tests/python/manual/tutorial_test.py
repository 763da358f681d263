"""Follows client/docs/tutorial.md: a DDP job loses a machine, gets another, stops and resumes.

The job has more epochs than the test waits for, so no step depends on the machines' speed.

The test runs the page's blocks of commands in order, on machines that are namespaces. `begin`
starts the next block, and `complete` also waits for it. `await_shown` and `assert_shown` check that
the page's next sample output really appears.
"""

import re
import unittest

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

        first_line = self.start_job()
        self.read_status()
        self.lose_machine()
        joining_line = self.replace_machine()
        epoch = self.stop_job()
        self.resume_job(first_line, joining_line, epoch)
        self.assertEqual(self.page.left, [])

    def start_job(self):
        self.complete()
        line = self.page.take("sh")
        (self.first,) = self.begin(line)
        self.await_shown(self.first.output)
        self.second, _ = self.begin()
        self.first.says("epoch 2: ")
        output = self.await_shown(self.first.output)
        self.assertIn("training on 3 ranks", output)
        self.assertNotRegex(output + self.second.output(), "Warning|differ|no average")
        return line

    def read_status(self):
        line = self.page.take("sh")
        self.assertIn("3 replicas", self.await_shown(lambda: self.complete(line)))

    def lose_machine(self):
        self.machines["node-c"].power_off()
        self.first.says(r"(?s)without rank.*epoch \d+: ")
        self.await_shown(self.first.output)

    def replace_machine(self):
        self.complete()
        line = self.page.take("sh")
        (self.replacement,) = self.begin(line)
        restart = self.first.says(r"(?s)(.*)resuming after epoch (\d+)\n.*epoch \d+: ")
        self.assertEqual(int(restart[2]), last_epoch(restart[1]), "epochs were repeated")
        self.await_shown(self.replacement.output)
        self.assertEqual(self.await_shown(self.first.output).count("training on 3 ranks"), 2)
        return line

    def stop_job(self):
        self.assert_shown(self.complete())
        for terminal in self.second, self.replacement:
            terminal.finish(STOPPED)
        output = self.first.finish(STOPPED)
        self.assert_shown(output)
        return last_epoch(output)

    def resume_job(self, first_line, joining_line, epoch):
        self.begin(first_line)
        self.begin(joining_line.replace("# on node-d", "# on node-b and node-d"))
        accuracy = self.first.says(rf"epoch {epoch + 1}: test accuracy ([\d.]+)%")[1]
        self.assertIn(f"resuming after epoch {epoch}\n", self.await_shown(self.first.output))
        self.assertGreater(float(accuracy), 87)  # the first epoch reaches about 80


if __name__ == "__main__":
    unittest.main()
