"""Tests requests for a checkpoint or a stop, sent by weightmeshctl to a real daemon.

The trainers run in this process. After a stop, all replicas must have saved one model, and must
resume from it without repeating or skipping a scheduler's step. If a save fails, the training must
go on.
"""

import itertools
import json
import re
import subprocess
import threading
import time
import unittest
import urllib.request
from unittest import mock

from checkpoint.saver_test import CheckpointTest, full_disk, new_model, stored
from daemons import BUILD
from meshes import Scheduler, in_threads

# The exit code of a script that an operator has stopped.
STOPPED = 80
# Syncs so rarely that no replica waits for another.
RARE = {"local_steps": 100, "local_steps_from": 0}


def epochs(mesh):
    return (iterations for _, iterations in mesh.epochs(4, 10))


def stops(mesh):
    return (mesh.until(stop, total=40) for stop in (10, 20, 30, 40))


class Steering(CheckpointTest):
    def start_ctl(self, *words):
        command = BUILD / "bin/weightmeshctl", f"--daemon={self.daemon.address}", *words
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return self.start_process(command, **pipes)

    def learn_until_answer(self, mesh, *words):
        """Runs weightmeshctl, and trains until it ends. Returns its exit code and its output."""
        asked = self.start_ctl(*words)
        self.repeat(lambda: self.learn(mesh), until=lambda _: asked.poll() is not None)
        return asked.returncode, asked.stdout.read()

    def test_a_checkpoint_is_written_each_time_and_the_training_goes_on(self):
        with self.assertNoLogs("weightmesh", "WARNING"), self.start() as mesh:
            for _ in range(2):
                self.path.unlink(missing_ok=True)
                code, text = self.learn_until_answer(mesh, "--output=json", "checkpoint")
                self.assertEqual(code, 0, text)
                (saved,) = json.loads(text)["replicas"]
                self.assertEqual(saved["path"], str(self.path))
                self.assertEqual(stored(self.path), (int(saved["step"]),) * 2)
            events = self.start_ctl("events").communicate()[0]
        self.assertEqual(events.count("asks run job-1 for a checkpoint"), 2, events)
        self.assertIn(f"has saved step {saved['step']} to {self.path}", events)

    def test_a_trainer_without_a_checkpoint_is_neither_saved_nor_stopped(self):
        with self.start(checkpoint=None) as mesh:
            self.learn(mesh)
            for action, words in ("checkpoint", "no trainer of run"), ("stop", "trains on"):
                code, text = self.learn_until_answer(mesh, action)
                self.assertEqual(code, 1)
                self.assertRegex(text, rf"{words}.*Mesh\(checkpoint=\)")

    def test_a_stop_that_cannot_save_loses_nothing(self):
        with self.assertLogs("weightmesh", "WARNING"), self.start() as mesh:
            with full_disk():
                code, text = self.learn_until_answer(mesh, "stop")
            self.assertEqual(code, 1)
            self.assertIn("No space", text)
            asked = self.start_ctl("stop")
            with self.assertRaises(SystemExit) as raised:
                self.repeat(lambda: self.learn(mesh), until=lambda _: False)
        self.assertEqual((raised.exception.code, asked.wait()), (STOPPED, 0))
        self.assertEqual(stored(self.path), (mesh.steps, mesh.steps))

    def test_a_stop_at_the_next_save_and_a_resume_step_pass_through_the_library(self) -> None:
        with self.start(checkpoint=None) as mesh:
            replica = mesh._replica
            replica.poll_request()
            self.learn(mesh)
            waiting = self.start_ctl("stop", "--at-next-save")
            self.repeat(replica.poll_request, until=lambda request: request.stops)
            self.assertTrue(replica.stops_at_next_save())
            plain = self.start_ctl("stop")
            self.repeat(replica.poll_request, until=lambda _: not replica.stops_at_next_save())
            ticket, stops_now = replica.poll_request()
            self.assertTrue(stops_now)
            replica.report_resume_step(150)
            replica.report_checkpoint(ticket, 247, "weights.pt")
            for asked in waiting, plain:
                self.assertIn("repeats steps 151 to 247", asked.communicate()[0])
            replica.report_checkpoint(0, 248, "whole.pt")
            output = self.start_ctl("stop").communicate()[0]
            self.assertIn("step 248; start the trainers again", output)

    def stop_three(self, name, **options):
        """Replica k adds k in each step. Returns the step of the stop, and the saved weight."""
        paths = [self.folder / f"{name}-{k}.npz" for k in range(3)]
        asked = []
        trains = threading.Barrier(3, action=lambda: asked.append(self.start_ctl("stop")))

        def work(k):
            model = new_model()
            mesh = self.mesh(model, f"r{k}", replicas_min=3, checkpoint=paths[k], **options)
            with self.assertRaises(SystemExit):
                for iteration, _ in enumerate(mesh.until(10**9)):
                    if iteration == 0:
                        trains.wait()
                    model["w"] += k
                    mesh.step()
            return mesh.steps

        with self.assertLogs("weightmesh", "WARNING") as logs:
            (step,) = set(in_threads(work, 0, 1, 2))
        self.assertTrue(all("stopped by an operator" in line for line in logs.output), logs.output)
        text = asked[0].communicate()[0]
        self.assertEqual(asked[0].returncode, 0, text)
        self.assertIn(f"3 of 3 replicas have stopped and saved step {step};", text)
        (saved,) = set(map(stored, paths))
        self.assertEqual(saved[0], step)
        return saved

    def test_all_stop_with_one_model_and_resume_on_the_same_daemon(self):
        # On another thread than the main one, a stop would also set this process's exit code.
        self.enterContext(mock.patch("weightmesh._lifecycle.controller.force_exit_code"))
        kinds = {"gossip": {}, "overlap": {"mode": "overlap"}, "auto": {"local_steps": "auto"}}
        for name, options in kinds.items():
            with self.subTest(name):
                first = self.stop_three(name, run_id=name, **options)
                second = self.stop_three(name, run_id=name, **options)
                self.assertGreater(second[0], first[0])
                self.assertGreater(second[1], first[1])

    def stop_at(self, steps, loops, name):
        """Stops the run while each replica is at its step in `steps`.

        Returns their checkpoints' paths.
        """
        paths = [self.folder / f"{name}-{k}.npz" for k in range(len(steps))]
        asked = []
        arrived = threading.Barrier(len(steps), action=lambda: asked.append(self.start_ctl("stop")))

        def work(k):
            schedule = Scheduler()
            options = {"run_id": name, "replicas_min": len(steps), "checkpoint": paths[k], **RARE}
            mesh = self.mesh(new_model(), f"r{k}", state={"s": schedule}, **options)
            with self.assertRaises(SystemExit):
                for iterations in loops(mesh):
                    for _ in iterations:
                        mesh.step()
                        if mesh.steps == steps[k]:
                            arrived.wait()
                            self.repeat(mesh._replica.poll_request, until=lambda x: x.stops)
                    schedule.step()

        with self.assertLogs("weightmesh", "WARNING"):
            in_threads(work, *range(len(steps)))
        self.assertEqual(asked[0].wait(), 0)
        return paths

    def resume(self, path, loops, last):
        """Returns the scheduler's count in each step up to `last`."""
        schedule, counts = Scheduler(), {}
        with self.start(checkpoint=path, state={"s": schedule}, **RARE) as mesh:
            for iterations in loops(mesh):
                for step in iterations:
                    counts[step] = schedule.last_epoch
                    mesh.step()
                    if step == last:
                        return counts
                schedule.step()

    def test_a_stop_before_an_epochs_end_that_one_replica_has_passed(self):
        self.enterContext(mock.patch("weightmesh._lifecycle.controller.force_exit_code"))
        for loops, ahead in itertools.product((epochs, stops), (20, 22)):
            with self.subTest(loops.__name__, ahead=ahead):
                paths = self.stop_at((18, 18, ahead), loops, f"{loops.__name__}{ahead}")
                self.assertEqual([stored(path)[0] for path in paths], [18] * 3)
                for path in paths:
                    self.resume(path, loops, last=18)  # its checkpoint, too, is before that end
                    counts = self.resume(path, loops, last=30)
                    self.assertEqual([counts[20], counts[29], counts[30]], [2, 2, 3])

    def test_a_drained_daemon_is_shown_and_takes_its_trainer_back(self):
        with self.assertLogs("weightmesh", "WARNING"), self.start() as mesh:
            self.assertEqual(self.learn_until_answer(mesh, "drain")[0], 0)
            self.assertIn("drained, this daemon", self.start_ctl("topology").communicate()[0])
            code, text = self.learn_until_answer(mesh, "undrain")
            self.assertEqual(code, 0, text)
            self.repeat(lambda: self.learn(mesh), until=lambda _: mesh.status == "training")
            self.assertEqual(self.learn_until_answer(mesh, "checkpoint")[0], 0)

    def test_the_time_of_the_last_checkpoint_is_a_metric(self):
        self.daemon = self.start_daemon(http="127.0.0.1:0")
        page = re.search(r"(http://\S+) shows the mesh", self.daemon.log.read_text())[1]
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def times():
            with opener.open(f"{page}/metrics") as answer:
                text = answer.read().decode()
            pattern = r"(?m)^weightmesh_checkpoint_timestamp_seconds\{.*\} (.*)$"
            return list(map(float, re.findall(pattern, text)))

        with self.start() as mesh:
            self.assertEqual(self.repeat(times, until=bool)[-1], [0])
            self.learn(mesh)
            before = time.time()
            mesh.save(self.folder / "extra.npz")
            (saved_at,) = self.repeat(times, until=any)[-1]
            self.assertTrue(before - 1 <= saved_at <= time.time())


if __name__ == "__main__":
    unittest.main()
