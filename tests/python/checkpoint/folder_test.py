"""Tests weightmesh.is_writer: exactly one live process may write to a shared folder.

That must also hold on file systems without working locks, and after the writer has died.

Scripts call it where they would test for rank 0. Each candidate here is a forked process. A
*consensus* is an exact average of all replicas, so one that has missed it lacks the run's model.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import multiprocessing
import os
import shutil
import signal
import time
import unittest
from typing import Any, Callable
from unittest import mock

from daemons import DaemonTest

import weightmesh
from weightmesh._base import folder as _folder
from weightmesh._mesh import writer as _writer
from weightmesh._base.model_version import VersionTracker

FORK = multiprocessing.get_context("fork")
logging.getLogger("weightmesh").addHandler(logging.NullHandler())


def refuse_locks(*unused: Any) -> None:
    raise OSError(errno.ENOSYS, "no locks")


class Writer(DaemonTest):
    def setUp(self) -> None:
        self.folder = self.new_folder() / "out"

    def start(self, prepare: Callable[[], Any] = list) -> tuple[Any, Any]:
        """Starts a process that obeys "writes", "forks" and "ends". Returns it with its pipe."""
        pipe, end = FORK.Pipe()

        def serve() -> None:
            prepare()
            while (question := end.recv()) != "ends":
                if question == "writes":
                    end.send(weightmesh.is_writer(self.folder))
                elif os.fork() == 0:
                    end.send((os.getpid(), weightmesh.is_writer(self.folder)))
                    time.sleep(600)
            _folder._release_all()  # multiprocessing skips atexit

        process = FORK.Process(target=serve)
        process.start()
        self.addCleanup(process.join)
        self.addCleanup(process.kill)
        return process, pipe

    def ask(self, *replicas: tuple[Any, Any]) -> list[bool]:
        for _, pipe in replicas:
            pipe.send("writes")
        return [pipe.recv() for _, pipe in replicas]

    def assert_one_after_another(self, prepare: Callable[[], Any]) -> None:
        """Asserts that exactly one of four processes writes, also after each writer is killed."""
        replicas = [self.start(prepare) for _ in range(4)]
        while replicas:
            answers = self.ask(*replicas)
            self.assertEqual((sum(answers), self.ask(*replicas)), (1, answers))
            writer, _ = replicas.pop(answers.index(True))
            writer.kill()
            writer.join()

    def test_the_next_one_writes_when_the_writer_dies(self) -> None:
        self.assert_one_after_another(list)
        self.assertEqual(len(list(self.folder.iterdir())), 1)

    def test_without_locks_the_others_watch_whether_the_writer_lives(self) -> None:
        # The second acts like locks that other machines do not see.
        for flock in refuse_locks, lambda *unused: None:
            with self.subTest(flock), mock.patch.object(fcntl, "flock", flock):
                self.folder = self.new_folder()

                def prepare() -> None:
                    _folder.machine = lambda: b"machine %d;" % os.getpid()
                    _folder._BEAT_SECONDS = 0.01

                first, second = self.start(prepare), self.start(prepare)
                answers = self.ask(first, second)
                self.assertEqual((sum(answers), self.ask(first, second)), (1, answers))
                writer = (first, second)[answers.index(True)]
                os.kill(writer[0].pid, signal.SIGSTOP)
                os.waitid(os.P_PID, writer[0].pid, os.WSTOPPED)
                with mock.patch.object(_folder, "_SILENT_SECONDS", 0):
                    successor = self.start(prepare)
                self.assertEqual(self.ask(successor), [True])
                os.kill(writer[0].pid, signal.SIGCONT)
                self.assertEqual(self.ask(writer, successor), [False, True])

    def test_only_a_writer_of_another_run_is_worth_a_warning(self) -> None:
        first = VersionTracker("a", shared_step=0, began_at=0)
        self.assertEqual(self.ask(self.start(lambda: _writer.announce(first))), [True])
        self.enterContext(mock.patch.dict(_writer._folders))
        for run_id, expected in ("a", self.assertNoLogs), ("b", self.assertLogs):
            tracker = VersionTracker(run_id, shared_step=0, began_at=0)
            own = mock.patch.object(_writer, "_tracker", tracker)
            with own, expected("weightmesh"):
                self.assertFalse(weightmesh.is_writer(self.folder))

    def test_a_fork_does_not_write_and_does_not_keep_the_folder(self) -> None:
        first, second = self.start(), self.start()
        self.assertEqual(self.ask(first), [True])
        first[1].send("forks")
        worker, writes = first[1].recv()
        self.addCleanup(os.kill, worker, signal.SIGKILL)
        self.assertEqual((writes, self.ask(first, second)), (False, [True, False]))
        first[0].kill()
        os.waitid(os.P_PID, first[0].pid, os.WEXITED | os.WNOWAIT)
        self.assertEqual(self.ask(second), [True])

    def test_a_late_verdict_of_death_does_not_oust_the_next_holder(self) -> None:
        first, second, late = (_folder.FolderLock(self.folder, "a[1]") for _ in range(3))
        self.addCleanup(_folder._release_all)

        def overtaken(_: Any) -> bool:
            del late._lives
            first.release()
            self.assertTrue(second.take())
            return False

        self.assertTrue(first.take())
        late._lives = overtaken
        self.assertEqual((late.take(), second.is_held()), (False, True))

    def test_a_writer_that_has_missed_the_consensus_of_its_step_yields(self) -> None:
        def ask(folder: Any, tracker: VersionTracker) -> bool:
            with mock.patch.multiple(_writer, _tracker=tracker, _GRACE_SECONDS=0):
                return folder.try_acquire(tracker)

        late, member = (
            (_writer._Folder(self.folder), VersionTracker("run", shared_step=9, began_at=0))
            for _ in range(2)
        )
        self.addCleanup(_folder._release_all)
        self.assertTrue(ask(*late))
        member[1].note_consensus(0, is_half=False)
        self.assertTrue(ask(*member))
        _folder._release_all()
        self.assertFalse(ask(*late))

    def test_a_folder_may_be_removed_and_stays_empty_at_the_end(self) -> None:
        first, second = self.start(), self.start()
        self.assertEqual(self.ask(first), [True])
        shutil.rmtree(self.folder)
        self.assertEqual(self.ask(second) + self.ask(first), [True, False])
        second[1].send("ends")
        second[0].join()
        self.assertEqual(list(self.folder.iterdir()), [])


if __name__ == "__main__":
    unittest.main()
