"""The examples of the Python package run, with the mesh and with DistributedDataParallel."""
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import unittest

import numpy
from machine import needs

WATCHER = pathlib.Path(__file__).resolve().with_name("watched_example.py")
FOLDER = pathlib.Path(__file__).resolve().parents[3] / "client/python/examples"


def run(*arguments):
    """The lines that two replicas of an example print."""
    environment = dict(os.environ, PYTHON=sys.executable, PYTHONDONTWRITEBYTECODE="1", WEIGHTMESH_RUN_ID="example")
    command = [FOLDER / "run.sh", "-n", "2", *arguments]
    with tempfile.TemporaryDirectory() as folder:  # for its checkpoint
        return subprocess.check_output(command, env=environment, cwd=folder, text=True).splitlines()


class Examples(unittest.TestCase):
    def run_example(self, name, *options):
        """Returns the results of the mesh and of DDP, and the distances between the two replicas."""
        with tempfile.TemporaryDirectory() as folder:
            table = run(WATCHER, folder, FOLDER / name, "--steps=16", "--compare", *options)[-3:]
            with numpy.load(f"{folder}/0.npz") as first, numpy.load(f"{folder}/1.npz") as second:
                apart = {when: numpy.linalg.norm(first[when] - second[when], axis=-1) for when in first}
        self.assertRegex(table[0], "^2 replicas, 16 steps")
        self.assertRegex(table[1], r"^mesh +\d")
        self.assertRegex(table[2], r"^DDP +\d")
        return float(table[1].split()[1]), float(table[2].split()[1]), apart

    def test_char_gpt(self):
        options = "--local-steps=3", "--local-steps-from=4", "--wire=int8"
        loss, ddp_loss, apart = self.run_example("char_gpt.py", *options)
        # In the first exchange the distance is little more than the rounding of int8.
        mixed = numpy.flatnonzero(apart["after"] < 0.5 * apart["before"]) + 1
        self.assertEqual(mixed.tolist(), [2, 3, 4, 7, 10, 13], apart)
        self.assertLess(apart["final"], 0.2 * apart["before"].max(), apart)
        self.assertLess(loss, 3.5)  # guessing gives 4.85
        self.assertLess(loss, ddp_loss + 0.1)

    def test_small_resnet(self):
        correct, ddp_correct, apart = self.run_example("small_resnet.py", "--plain")
        self.assertTrue(all(apart["after"] < 0.01 * apart["before"]), apart)
        self.assertLess(apart["final"], 0.1 * apart["before"].max(), apart)
        self.assertGreater(correct, ddp_correct - 3)

    def run_callback(self, package):
        """Both replicas count optimizer steps, not batches, and end with one model."""
        found = re.findall(r"(\d+) steps, test loss (\d\.\d{3})", " ".join(run(f"with_{package}.py")))
        self.assertEqual([steps for steps, _ in found], ["40", "40"])
        first, second = (float(loss) for _, loss in found)
        self.assertAlmostEqual(first, second, delta=0.0015)
        self.assertLess(first, 3.5)

    @needs("module:jax")
    def test_jax(self):
        first, second = re.findall(r"600 steps, test loss (\d\.\d{4})", " ".join(run("with_jax.py")))
        self.assertEqual(first, second)
        self.assertLess(float(first), 0.1)  # guessing gives 0.44

    @needs("module:lightning")
    def test_lightning(self):
        self.run_callback("lightning")

    @needs("module:transformers", "module:accelerate")
    def test_transformers(self):
        self.run_callback("transformers")


if __name__ == "__main__":
    unittest.main()
