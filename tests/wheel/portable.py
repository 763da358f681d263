"""Tests that the installed wheels work on old systems, and do not depend on the build machine.

Usage: portable.py BUILD

installed.sh runs this in an environment that has the wheels. The old system is glibc 2.28, whose
loader comes from conda-forge. BUILD has a daemon built with Debian's libraries, which must be able
to train in one job with the wheel's daemon.
"""

import os
import pathlib
import re
import shlex
import struct
import subprocess
import sys
import tempfile
import unittest

import weightmesh_daemon

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path += [str(ROOT / "deploy/wheel"), str(ROOT / "tests/python")]

import conda_forge  # noqa: E402
from launcher.launches import TRAINER, Launch, read_process  # noqa: E402

BUILD = pathlib.Path(sys.argv.pop(1))
DAEMON = pathlib.Path(weightmesh_daemon.__file__).parent
LIBRARY = DAEMON.with_name("weightmesh") / "libweightmesh.so"
PREFIX = conda_forge.fetch()
(LOADER,) = PREFIX.glob("*-conda-linux-gnu/sysroot/lib64/ld-2.28.so")


class Portable(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = pathlib.Path(folder.name)
        (self.folder / "libgcc_s.so.1").symlink_to(PREFIX / "lib/libgcc_s.so.1")
        self.on_old_glibc = [str(LOADER), "--library-path", f"{LOADER.parent}:{self.folder}"]

    def test_the_fetcher_refuses_a_file_with_another_hash(self):
        locked = conda_forge.lock_of("x86_64").read_text()
        lock = self.folder / "wrong.lock"
        lock.write_text(re.search(r"\S+/libzlib-\S+", locked)[0] + f" {'0' * 64} Zlib\n")
        command = sys.executable, "-B", conda_forge.__file__, self.folder / "prefix", lock
        done = subprocess.run(command, capture_output=True, text=True)
        self.assertIn("hash mismatch", done.stderr)
        self.assertFalse((self.folder / "prefix/complete").exists())

    def launch(self, programs, *options):
        command = "weightmesh", "run", "--address=127.0.0.1", "--port=0", *options, TRAINER, 50
        environment = {**os.environ, "WEIGHTMESH_PROGRAMS": str(programs)}
        launch = Launch(self.folder, command, env=environment)
        self.addCleanup(launch.kill)
        return launch

    def test_three_kinds_of_daemons_train_one_model_over_tls(self):
        for program in (DAEMON / "bin").iterdir():
            command = shlex.join([*self.on_old_glibc, str(program)])
            (self.folder / program.name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            (self.folder / program.name).chmod(0o755)
        first = self.launch(self.folder, "--replicas=3")
        join = first.join_options()
        self.assertIn("libc-2.28.so", "".join(read_process(p, "maps") for p in first.descendants()))
        launches = first, self.launch(DAEMON / "bin", *join), self.launch(BUILD / "bin", *join)
        for launch in launches:
            self.assertEqual(launch.wait(), 0, launch)
            launch.events("mixed")
            (end,) = launch.events("end")
            self.assertTrue(end["agreed"], launch)
            self.assertAlmostEqual(end["weight"], first.events("end")[0]["weight"], delta=0.003)

    def test_every_symbol_is_found_on_the_old_glibc(self):
        modules = [m for m in DAEMON.glob("lib/ucx/*") if not re.search("cuda|gda", m.name)]
        environment = {"LD_BIND_NOW": "1", "LD_PRELOAD": ":".join(map(str, [LIBRARY, *modules]))}
        command = [*self.on_old_glibc, DAEMON / "bin/weightmeshd", "--version"]
        ended = subprocess.run(command, env=environment, capture_output=True, text=True)
        self.assertEqual((ended.returncode, ended.stderr), (0, ""))

    def test_the_library_cannot_clash_with_pytorch(self):
        listing = subprocess.check_output(["readelf", "--dynamic", LIBRARY], text=True)
        needed = set(re.findall(r"NEEDED.*\[lib(.*)\.so", listing))
        self.assertEqual(needed - {"m", "dl", "pthread", "rt"}, {"c"})
        self.assertNotRegex(listing, "RPATH|RUNPATH")
        listing = subprocess.check_output(["nm", "--dynamic", "--defined-only", LIBRARY], text=True)
        self.assertEqual(set(re.findall(r" [^A] (.[^_\n]*)", listing)), {"weightmesh"})

    def test_the_library_has_machine_code_from_the_v100_on(self):
        image = LIBRARY.read_bytes()
        machine_code = 2  # the kind of such an entry
        entry = image.index(b"\x50\xed\x55\xba\x01\x00\x10\x00") + 16  # the header of a CUDA fatbin
        end = entry + struct.unpack_from("<Q", image, entry - 8)[0]
        found = set()
        while entry < end:
            kind, header, size, architecture = struct.unpack_from("<H2xIQ12xI", image, entry)
            if kind == machine_code:
                found.add(architecture)
            entry += header + size
        self.assertEqual(found, {70, 75, 80, 90, 100, 120})

    def test_no_library_seeks_files_in_the_folder_of_its_builder(self):
        files = [file for file in DAEMON.rglob("*") if file.is_file()]
        self.assertIn("libcrypto.so.3", [file.name for file in files])
        self.assertEqual([file for file in files if bytes(PREFIX) in file.read_bytes()], [])


if __name__ == "__main__":
    unittest.main()
