"""Tests that a rewritten or copied file is as private as its original, with NumPy checkpoints.

The tests run under the usual umask 022, with which a new file is readable by all.
"""

from __future__ import annotations

import grp
import os
import struct
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import numpy

import meshes  # noqa: F401
from checkpoint.checkpoint_samples import at_step
from machine import needs

from weightmesh._checkpoint import fallbacks
from weightmesh._storage import draft, locations
from weightmesh._storage.capture import Capture
from weightmesh._storage.entries import ReplacePolicy
from weightmesh._storage.format import prepare_checkpoint
from weightmesh._base.folder import write_json
from weightmesh.ddp.files.save_record import keep_files

NOBODY = 65534
ACCESS_ACL, DEFAULT_ACL = "system.posix_acl_access", "system.posix_acl_default"


def mode(path: Path) -> str:
    return f"{path.stat().st_mode & 0o7777:o}"


def acl_that_admits(user: int) -> bytes:
    """Linux's encoding of user::rw-, user:USER:r--, group::---, mask::r--, other::---."""
    entries = (1, 6, -1), (2, 4, user), (4, 0, -1), (16, 4, -1), (32, 0, -1)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)


class PrivacyTest(unittest.TestCase):
    def setUp(self) -> None:
        self.addCleanup(os.umask, os.umask(0o022))
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="weightmesh-")))
        self.folder.chmod(0o755)
        self.path = self.folder / "model.npz"


class Checkpoints(PrivacyTest):
    def write(self, target: Path | None = None) -> None:
        write = prepare_checkpoint(self.path, {"w": numpy.ones(3)}, at_step(1, {}), Capture())
        self.assertTrue(write(target or self.path, ReplacePolicy(since=0)))

    def test_the_first_file_has_the_default_mode_and_later_ones_keep_that_of_the_user(self) -> None:
        self.write()
        self.assertEqual(mode(self.path), "644")
        for wanted in "600", "640", "400", "664":
            self.path.chmod(int(wanted, 8))
            self.write()
            self.assertEqual(mode(self.path), wanted)

    def test_a_draft_is_private_from_its_creation(self) -> None:
        self.write()
        self.path.chmod(0o600)
        with mock.patch("os.chmod"):  # so the file keeps the mode with which it was created
            self.write()
        self.assertEqual(mode(self.path), "600")

    def test_a_change_during_a_write_counts(self) -> None:
        self.write()
        write = draft.Draft.write

        def change_and_write(own: draft.Draft, data: bytes) -> int:
            self.path.chmod(0o600)
            return write(own, data)

        with mock.patch.object(draft.Draft, "write", change_and_write):
            self.write()
        self.assertEqual(mode(self.path), "600")

    def test_siblings_and_successors_of_a_private_file_are_private(self) -> None:
        self.write()
        self.path.chmod(0o600)
        quantized = fallbacks.quantized_location(self.path)
        self.write(quantized)
        self.path.rename(self.folder / "model.npz.run-step-1")  # as when a job starts over
        self.write()
        self.assertEqual([mode(quantized), mode(self.path)], ["600", "600"])

    def test_a_local_copy_is_private_although_only_a_folder_protects_the_original(self) -> None:
        self.path = self.folder / "closed/model.npz"
        self.path.parent.mkdir(0o700)
        self.write()
        copy = self.folder / locations.local_locations(self.path)[0].name
        self.write(copy)
        self.assertEqual(mode(copy), "600")

    @needs("other-users")
    def test_the_group_and_the_owner_stay_or_else_the_group_gets_nothing(self) -> None:
        self.write()
        os.chown(self.path, NOBODY, NOBODY)
        self.path.chmod(0o640)
        self.write()
        about = self.path.stat()
        self.assertEqual((mode(self.path), about.st_uid, about.st_gid), ("640", NOBODY, NOBODY))
        with mock.patch("os.chown", side_effect=PermissionError):
            self.write()
        self.assertEqual(mode(self.path), "600")

    @needs("other-users")
    def test_the_file_of_a_stranger_is_no_model(self) -> None:
        self.folder.chmod(0o1777)
        self.path.touch()
        self.path.chmod(0o666)
        os.chown(self.path, NOBODY, NOBODY)
        self.write()
        self.assertEqual((mode(self.path), self.path.stat().st_uid), ("644", os.getuid()))

    def test_an_acl_stays_and_that_of_the_folder_is_not_added(self) -> None:
        self.write()
        self.path.chmod(0o640)
        os.setxattr(self.folder, DEFAULT_ACL, acl_that_admits(NOBODY))
        self.write()
        self.assertEqual((mode(self.path), ACCESS_ACL in os.listxattr(self.path)), ("640", False))
        os.setxattr(self.path, ACCESS_ACL, acl_that_admits(NOBODY - 1))
        self.write()
        self.assertEqual(os.getxattr(self.path, ACCESS_ACL), acl_that_admits(NOBODY - 1))


class OtherFiles(PrivacyTest):
    def test_a_marker_keeps_its_mode_and_is_not_written_through_a_link(self) -> None:
        marker, precious = self.folder / "marker", self.folder / "precious"
        marker.touch(0o600)
        precious.write_text("a thesis")
        (self.folder / "marker.0").symlink_to(precious)
        write_json(marker, 1)
        self.assertEqual((mode(marker), precious.read_text()), ("600", "a thesis"))

    def test_files_that_are_kept_aside_lie_in_a_closed_folder(self) -> None:
        self.path.touch()
        kept = keep_files([self.path.name], str(self.folder / "record"), str(self.folder))
        self.assertEqual((mode(kept), os.listdir(kept)), ("700", [self.path.name]))


class CopiesOnOtherMachines(PrivacyTest):
    def copy(self, source: str, file: str, receiver: str, group_exists: bool = True) -> str:
        """The mode of a copy, given those of the two working folders and of the original."""
        from weightmesh.ddp.files import copy_permissions

        self.addCleanup(os.chdir, os.getcwd())
        folders = [Path(tempfile.mkdtemp(dir=self.folder)) for _ in range(2)]
        for folder, wanted in zip(folders, (source, receiver)):
            folder.chmod(int(wanted, 8))
        os.chdir(folders[0])
        Path("model").touch()
        Path("model").chmod(int(file, 8))
        description = copy_permissions.describe(["model"])
        os.chdir(folders[1])
        find = grp.getgrnam if group_exists else mock.Mock(side_effect=KeyError)
        with mock.patch("grp.getgrnam", find):
            return f"{copy_permissions.CopyPermissions(description).of_file('model').mode:o}"

    def test_a_copy_has_the_mode_of_its_original(self) -> None:
        for each in "600", "640", "644":
            self.assertEqual(self.copy("755", each, "755"), each)

    def test_a_group_that_the_receiver_lacks_gets_no_more_than_everybody(self) -> None:
        self.assertEqual(self.copy("755", "640", "755", group_exists=False), "600")
        self.assertEqual(self.copy("755", "664", "755", group_exists=False), "644")

    def test_a_closed_working_folder_counts(self) -> None:
        self.assertEqual(self.copy("700", "644", "700"), "644")
        with mock.patch("weightmesh.ddp.files.copy_permissions._is_closed", return_value=False):
            self.assertEqual(self.copy("700", "644", "755"), "600")


if __name__ == "__main__":
    unittest.main()
