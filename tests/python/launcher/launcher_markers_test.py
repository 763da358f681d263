"""Tests the launcher's small files: the marker of an ended job, and its files in shared folders.

`TOKEN_FILE.ended` is the *marker*. The machines that finish a job leave it for a first machine that
has missed the end.
"""

import os
import signal
import unittest
from pathlib import Path
from unittest import mock

from launcher.jobs import JOB_IS_OVER, JobTest
from launcher.launcher_test import TOKEN
from launcher.launches import eventually
from machine import needs

from weightmesh.launcher.host.addresses import Address
from weightmesh.launcher.arguments.job_token import Token
from weightmesh.launcher.join_files import JoinFiles, JoinTarget
from weightmesh.launcher.host.slurm import SlurmTask

RUN_ID = Token(TOKEN, "the test").run_id()
MISSED = "this machine has missed its end"
NOBODY = 65534


class EndedJob(JobTest):
    def setUp(self) -> None:
        super().setUp()
        self.marker = Path(f"{self.token_file}.ended")

    def test_a_first_machine_that_waits_for_replicas_ends_and_can_then_begin_a_job(self) -> None:
        first = self.start(0)
        first.events("ready")
        self.marker.write_text(RUN_ID)
        self.assert_ends(first, JOB_IS_OVER, MISSED)
        self.assertFalse(self.marker.exists())
        self.assert_ends(self.start(0, "--steps=1", replicas=1), 0)

    def test_a_machine_that_waits_to_join_ends_and_leaves_the_marker_to_the_first(self) -> None:
        second = self.start(1)
        second.says("Trying for")
        self.marker.write_text(RUN_ID)
        self.assert_ends(second, JOB_IS_OVER, MISSED)
        self.assertTrue(self.marker.exists())

    def test_a_machine_that_has_joined_and_waits_for_replicas_ends(self) -> None:
        first, second = (self.start(k, replicas=3) for k in range(2))
        second.events("ready")
        for pid in (first.process.pid, *first.descendants()):
            os.kill(pid, signal.SIGSTOP)
        self.marker.write_text(RUN_ID)
        self.assert_ends(second, JOB_IS_OVER, MISSED)

    def test_a_machine_that_starts_after_the_end_can_join_the_next_job(self) -> None:
        self.marker.write_text(RUN_ID)
        second = self.start(1, "--steps=3")
        second.says("Trying for")
        self.assert_ends(self.start(0), JOB_IS_OVER, MISSED)
        for launch in self.start(0, "--steps=3"), second:
            self.assert_ends(launch, 0)

    @needs("other-users")
    def test_the_marker_of_a_stranger_ends_nothing(self) -> None:
        self.folder.chmod(0o1777)
        self.marker.write_text(RUN_ID)
        os.chown(self.marker, NOBODY, NOBODY)
        self.assert_ends(self.start(0, "--steps=1", replicas=1), 0)


class SharedFolders(JobTest):
    def setUp(self) -> None:
        super().setUp()
        self.precious = self.folder / "precious"
        self.precious.write_text("a thesis\n")

    def test_a_note_beside_the_token_is_not_written_through_a_link(self) -> None:
        note = Path(f"{self.token_file}.start-over")
        note.symlink_to(self.precious)
        first = self.start(0, options=["--start-over"])
        eventually(lambda: note.read_text().startswith(RUN_ID), first.__str__)
        self.assertEqual(self.precious.read_text(), "a thesis\n")

    def join_files(self, number: int) -> JoinFiles:
        self.enterContext(mock.patch.dict(os.environ, WEIGHTMESH_SHARED_FOLDER=str(self.folder)))
        self.enterContext(mock.patch("tempfile.tempdir", str(self.temporary)))
        return JoinFiles(SlurmTask(number, 2, "step", 0, 1), ["train.py"])

    def test_a_slurm_task_neither_reads_nor_writes_through_a_link(self) -> None:
        files = self.join_files(0)
        files.kept.symlink_to(self.precious)
        files.publish(JoinTarget(Token(TOKEN, "the test"), Address("a", 1)))
        (published,) = self.folder.glob(".weightmesh-job.*")
        published.unlink()
        published.symlink_to(self.precious)
        files.withdraw("task 0 has failed")
        self.assertEqual(self.precious.read_text(), "a thesis\n")

    @needs("other-users")
    def test_the_file_of_a_stranger_does_not_hide_that_of_task_0(self) -> None:
        foreign = self.folder / ".weightmesh-job.step.task-1.0"
        foreign.write_text(f"{'11' * 32}@b:2\n")
        os.chown(foreign, NOBODY, NOBODY)
        self.join_files(0).publish(JoinTarget(Token(TOKEN, "the test"), Address("a", 1)))
        self.assertEqual(self.join_files(1).take(seconds=0).line(), f"{TOKEN}@a:1\n")


if __name__ == "__main__":
    unittest.main()
