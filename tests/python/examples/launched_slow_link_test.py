"""The example trainer in C++ with "auto", under `weightmesh run`, over slow links.

Three network namespaces with links of 2 Mbit/s train together. With "auto" they exchange quantized
updates (*codes*) every few steps, so each must send less than an eighth of a model per step. They
must still reach 93 % accuracy, and end with identical weights.
"""

import functools
import json
import os
import pathlib
import secrets
import sys
import unittest

from daemons import BUILD, CHECKOUT, DaemonTest
from launcher.launches import Launch
from machine import needs

import weightmesh

sys.path.insert(0, str(CHECKOUT / "client/python/examples"))

from machines import Machines, address  # noqa: E402

TRAINER = BUILD / "bin/letter_trainer"
STEPS = 400
MODEL_BYTES = 4 * 16_282


@needs("networks")
class LaunchedOverSlowLinks(DaemonTest):
    def test_three_machines_send_short_codes_and_end_with_one_model(self):
        folder, machines = self.new_folder(), self.enter_machines(Machines(3, mbit=2))
        environment = {
            **{k: v for k, v in os.environ.items() if not k.startswith(("SLURM", "LOCAL_RANK"))},
            "PYTHONPATH": str(pathlib.Path(weightmesh.__file__).parents[1]),
            "TMPDIR": str(folder),
            "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
            "WEIGHTMESH_TOKEN": secrets.token_hex(32),
        }
        launches = []
        for k in range(3):
            role = f"--join={address(0)}" if k else "--replicas=3"
            command = [sys.executable, "-m", "weightmesh", "run", role, TRAINER]
            command += ["--local-steps=auto", f"--rounds={STEPS}", "--consensus=1e-6"]
            command += [f"--result={folder}/result-{k}", f"--weights={folder}/weights-{k}"]
            spawn = functools.partial(machines.start, k)
            launches.append(Launch(folder, command, spawn, env=environment))
        for launch in launches:
            self.assertEqual(launch.wait(), 0, launch)

        for k, launch in enumerate(launches):
            self.assertIn(f"after {STEPS} rounds", launch.output())
            result = json.loads((folder / f"result-{k}").read_text())
            self.assertEqual((result["agreed"], result["rounds_alone"]), (True, 0))
            self.assertGreater(result["pulls"]["ARRIVED"], 0)
            self.assertIn(result["local_steps"], range(2, STEPS // 4))
            self.assertGreater(result["accuracy"], 0.93)
            self.assertLess(machines.sent_bytes(k), STEPS * MODEL_BYTES / 8)
        self.assertEqual(len({(folder / f"weights-{k}").read_bytes() for k in range(3)}), 1)


if __name__ == "__main__":
    unittest.main()
