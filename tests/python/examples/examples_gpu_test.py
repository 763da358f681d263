"""Tests that the Python examples and the README's script train on a GPU, unchanged.

Each runs briefly as two replicas under `weightmesh run`, and must use the GPU kernels and not fall
back to host memory. Without a real GPU, run this by tests/gpu_double/with_pytorch.sh --nccl.
"""

import re
import unittest

from daemons import CHECKOUT
from examples.readme_test import ExampleTest
from manual.pages import Page

EXAMPLES = CHECKOUT / "client/python/examples"
LETTERS = CHECKOUT / "client/examples/data/letter-recognition.data"
ON_GPU = CHECKOUT / "tests/python/examples/on_gpu.py"


class ExamplesOnGpu(ExampleTest):
    def run_on_gpu(self, option, *command):
        """Runs an example as two replicas, which share the GPU if there is only one."""
        launcher = "weightmesh", "run", "--local=2", *option.split()
        launch = self.launch([*launcher, ON_GPU, *command])
        self.assertEqual(launch.wait(), 0, launch)
        self.assertEqual(launch.output().count("trained on cuda\n"), 2, launch)
        self.assertNotIn("in host memory", launch.errors())
        return launch

    def test_the_readme(self):
        (self.clone / "train.py").write_text(Page("README.md").first("python"), encoding="utf-8")
        self.assert_one_model(2, self.run_on_gpu("", "train.py"))

    def test_the_ddp_script_uses_nccl_and_resumes(self):
        (self.clone / "data").write_text("\n".join(LETTERS.read_text().split()[:1600]))
        command = EXAMPLES / "ddp_letters.py", "--data=data"
        output = self.run_on_gpu("--ddp", *command, "--epochs=2").output()
        self.assertIn("training on 2 ranks with nccl\n", output)
        output = self.run_on_gpu("--ddp", *command, "--epochs=4").output()
        self.assertIn("resuming after epoch 2\nepoch 3: ", output)
        accuracy = float(re.search(r"epoch 4: test accuracy ([\d.]+)%", output)[1])
        self.assertGreater(accuracy, 40)  # guessing gives 4

    def test_the_gpt(self):
        output = self.run_on_gpu("--ranks", EXAMPLES / "char_gpt.py", "--steps=8").output()
        self.assertLess(float(re.search(r"(?m)^mesh +([\d.]+)", output)[1]), 4.5)  # guessing: 4.85

    def test_the_resnet(self):
        output = self.run_on_gpu("--ranks", EXAMPLES / "small_resnet.py", "--steps=8").output()
        self.assertRegex(output, r"(?m)^mesh +\d")


if __name__ == "__main__":
    unittest.main()
