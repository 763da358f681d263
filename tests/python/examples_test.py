"""The examples of the Python package run, with the mesh and with DistributedDataParallel."""
import importlib.util
import os
import pathlib
import re
import subprocess
import sys
import unittest

if importlib.util.find_spec("torch") is None:
    raise SystemExit(77)  # left out

FOLDER = pathlib.Path(__file__).parents[2] / "client/python/examples"


def run(*arguments):
    """The lines that two replicas of an example print."""
    environment = dict(os.environ, PYTHON=sys.executable, PYTHONDONTWRITEBYTECODE="1")
    command = [FOLDER / "run.sh", "-n", "2", *arguments]
    return subprocess.check_output(command, env=environment, text=True).splitlines()


class Examples(unittest.TestCase):
    def run_example(self, name, *options):
        table = run(name, "--steps=16", "--compare", *options)[-3:]
        self.assertRegex(table[0], "^2 replicas, 16 steps")
        self.assertRegex(table[1], r"^mesh +\d")
        self.assertRegex(table[2], r"^DDP +\d")

    def test_char_gpt(self):
        self.run_example("char_gpt.py", "--local-steps=3", "--local-steps-from=4", "--wire=int8")

    def test_small_resnet(self):
        self.run_example("small_resnet.py")

    def run_callback(self, package):
        """Both replicas count optimizer steps, not batches, and end with one model."""
        if importlib.util.find_spec(package) is None:
            self.skipTest(f"{package} is not installed")
        found = re.findall(r"(\d+) steps, test loss (\d\.\d{3})", " ".join(run(f"with_{package}.py")))
        self.assertEqual([steps for steps, _ in found], ["40", "40"])
        first, second = (float(loss) for _, loss in found)
        self.assertAlmostEqual(first, second, delta=0.0015)
        self.assertLess(first, 3.5)

    def test_lightning(self):
        self.run_callback("lightning")

    def test_transformers(self):
        self.run_callback("transformers")


if __name__ == "__main__":
    unittest.main()
