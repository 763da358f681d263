"""Tests four machines under a supervisor that restarts each failed command, as systemd would.

Processes are killed at random. There must be one model throughout, whose step never goes back.

Each machine is a real `weightmesh run` on loopback. *Events* are the lines of JSON that the test's
trainer prints; "mixed" means that it has averaged with a peer. Their `origin` shows from which
initial weights a model descends.
"""

import contextlib
import json
import os
import random
import signal
import unittest

import numpy

from launcher.jobs import JOB_IS_OVER, JobTest
from launcher.launches import eventually, lives

MACHINES = 4
KILLS = "trainer", "launcher", "machine"


class Supervised(JobTest):
    def start_line(self, machine):
        events = self.folder / f"events-{machine}"
        events.mkdir(exist_ok=True)
        files = f"--save={self.checkpoint}", f"--steps-file={self.steps}", f"--events={events}"
        options = "--join-seconds=10", f"--max-restarts={machine % 2}"
        return self.start(machine, *files, replicas=self.replicas, options=options)

    def events(self, machine="*"):
        """Returns the events of all trainers that have ever run on the machine, in time order."""
        texts = [path.read_text() for path in self.folder.glob(f"events-{machine}/*")]
        events = [json.loads(line) for text in texts for line in text.split("\n")[:-1]]
        return sorted(events, key=lambda each: each["at"])

    def supervise(self, is_done):
        """Restarts every launcher that has failed, until is_done() is true."""

        def restart_and_check():
            for machine, launch in enumerate(self.launches):
                if launch.process.poll() not in (None, 0, JOB_IS_OVER):
                    self.launches[machine] = self.start_line(machine)
            return is_done()

        eventually(restart_and_check, lambda: "\n".join(map(str, self.launches)))

    def all_mix(self):
        """Whether every machine has averaged with a peer since the last kill."""
        lasts = [(self.events(machine) or [{}])[-1] for machine in range(MACHINES)]
        return all(last.get("event") == "mixed" and last["at"] > self.killed_at for last in lasts)

    def kill(self, machine, what):
        launch, events = self.launches[machine], self.events(machine)
        trainer = [each["pid"] for each in events if each["event"] == "ready"][-1]
        if what == "machine":
            launch.kill()
        with contextlib.suppress(ProcessLookupError):
            os.kill(launch.process.pid if what == "launcher" else trainer, signal.SIGKILL)
        eventually(lambda: not lives(trainer), launch.__str__)
        self.killed_at = self.events()[-1]["at"]

    def test_there_is_one_model_whose_step_never_goes_back(self):
        seed = int(os.environ.get("WEIGHTMESH_TEST_SEED", 1))
        draw = random.Random(seed)
        self.replicas = draw.choice([1, MACHINES])
        self.steps, self.killed_at = self.folder / "steps", 0
        self.launches = [self.start_line(machine) for machine in range(MACHINES)]
        kills_of_first = draw.sample(KILLS, len(KILLS))
        for turn in range(6):
            self.supervise(self.all_mix)
            kills_first = turn % 2 == 1
            if kills_first:
                self.kill(0, kills_of_first.pop())
            other_victims = draw.randint(0 if kills_first else 1, 2)
            for machine in draw.sample(range(1, MACHINES), other_victims):
                self.kill(machine, draw.choice(KILLS))
        self.supervise(self.all_mix)
        self.kill(draw.randrange(MACHINES), "machine")
        last_step = max(each.get("step", 0) for each in self.events()) + draw.randint(20, 60)
        (self.folder / "draft").write_text(str(last_step))
        (self.folder / "draft").rename(self.steps)
        self.supervise(
            lambda: all(each.process.poll() in (0, JOB_IS_OVER) for each in self.launches)
        )

        events, model = self.events(), self.checkpoint.read_bytes()
        late = self.start(MACHINES, f"--save={self.checkpoint}", options=["--join-seconds=1"])
        self.assert_ends(late, JOB_IS_OVER)
        self.assertEqual((late.output(), self.checkpoint.read_bytes()), ("", model))
        self.assert_one_model_history(events, last_step)
        with numpy.load(self.checkpoint) as file:
            self.assertGreaterEqual(file["step"], last_step)

    def assert_one_model_history(self, events, last_step):
        trained = [each for each in events if "step" in each]
        self.assertEqual(len({each["origin"] for each in trained}), 1)
        # A new trainer must enter at or beyond the last step that two replicas shared before it
        # started.
        mixed = [each for each in trained if each["event"] == "mixed"]
        for machine in range(MACHINES):
            ready_at = step = 0
            for each in self.events(machine):
                if each["event"] == "ready":
                    ready_at = each["at"]
                elif each["event"] == "entered":
                    step = max((m["step"] - 1 for m in mixed if m["at"] < ready_at), default=0)
                self.assertGreaterEqual(each.get("step", step), step, each)
                step = each.get("step", step)
        # A trainer that outlives its killed launcher gets SIGTERM, and may save at an earlier step.
        ending = [each for each in trained if each["at"] > self.killed_at]
        saved = [each for each in ending if each["event"] == "saved"]
        self.assertGreaterEqual(min(each["step"] for each in saved), last_step)
        self.assertEqual(len({round(each["training"], 1) for each in saved}), 1, saved)
        first_end = min(each["at"] for each in ending if each["event"] == "end")
        later = {each["event"] for each in ending if each["at"] > first_end}
        self.assertLessEqual(later, {"saved", "left", "end"})


if __name__ == "__main__":
    unittest.main()
