"""weightmesh.Mesh with NumPy arrays and a real daemon."""
import inspect
import logging
import os
import pathlib
import re
import signal
import subprocess
import sys
import threading
import unittest

import numpy

import declarations
from daemons import CHECKOUT
from meshes import MeshTest

import weightmesh
from weightmesh._base import names as _names
from weightmesh._state.parts import State


def arrays(value=0.0):
    return {"w": numpy.full((64, 16), value, numpy.float32), "b": numpy.full(64, value, numpy.float32)}


class Averaging(MeshTest):
    def test_two_replicas_meet_at_their_mean(self):
        models = [arrays(0.0), arrays(1.0)]
        both = threading.Barrier(2, timeout=60)

        def work(mesh, model):
            rounds = [mesh.step() for _ in range(3)]
            self.assertEqual([r.arrived for r in rounds], [r.segments for r in rounds])
            found = mesh.status, mesh.replicas(), mesh.steps
            both.wait()  # before one of them leaves
            return found

        results = self.train(models, work, allow_different_init=1)
        self.assertEqual(results, [("training", 2, 3)] * 2)
        for model in models:
            numpy.testing.assert_array_equal(model["w"], 0.5)
            numpy.testing.assert_array_equal(model["b"], 0.5)

    def test_two_peers_give_the_mean_of_three(self):
        models = [arrays(0.0), arrays(3.0), arrays(9.0)]
        rounds = self.train(models, lambda mesh, model: mesh.step(), init="own", peers=2)
        self.assertEqual([done.arrived for done in rounds], [2 * 18] * 3)
        for model in models:
            numpy.testing.assert_allclose(model["w"], 4, rtol=1e-6)

    def test_four_peers_with_few_replicas_and_one_consensus_after_another(self):
        def work(mesh, model):
            for _ in range(2):
                model["w"] += int(mesh.replica_name[1:])
                mesh.step()
                self.assertTrue(mesh.consensus() and mesh.consensus())

        for schedule in ("hash_cycle", "derangement", "exponential"):
            for count in (1, 2, 5, 9):
                models = [arrays() for _ in range(count)]
                self.train(models, work, peers=4, schedule=schedule, run_id=f"{schedule}-{count}")
                for model in models:
                    numpy.testing.assert_allclose(model["w"], count - 1, rtol=1e-5)

    def test_one_replicas_initial_weights_win(self):
        for wire in ("fp32", "bf16"):
            models = [arrays(float(k)) for k in range(4)]
            self.train(models, lambda mesh, model: None, wire=wire, run_id=wire)
            winner = models[0]["w"][0, 0]
            self.assertIn(winner, range(4))
            for model in models:
                numpy.testing.assert_array_equal(model["w"], winner)
                numpy.testing.assert_array_equal(model["b"], winner)

    def test_different_initial_weights_can_be_an_error(self):
        self.assertIn("initial weights differ", self.refusal([arrays(0.0), arrays(1.0)], init="equal"))

    def test_a_consensus_makes_the_models_equal(self):
        models = [arrays(float(k)) for k in range(3)]
        agreed = self.train(models, lambda mesh, model: mesh.consensus(), allow_different_init=1)
        self.assertEqual(agreed, [True] * 3)
        for model in models:
            numpy.testing.assert_allclose(model["w"], 1.0, atol=2e-3)

    def test_training_goes_on_together_after_a_consensus(self):
        def work(mesh, model):
            rounds = [(mesh.consensus(), mesh.step().round) for _ in range(5)]
            return rounds, [mesh.step().round for _ in range(50)]

        results = self.train([arrays(), arrays()], work)
        self.assertEqual(results[0], results[1])

    def test_overlap_trains_too(self):
        models = [arrays(0.0), arrays(0.0)]
        both = threading.Barrier(2, timeout=60)

        def work(mesh, model):
            for step in range(5):
                model["w"] += 1
                both.wait()  # so that both publish equal weights in each round
                while not mesh.step().round and step > 0:
                    pass  # the last round is still on its way, so nothing was published
            return mesh.consensus()

        self.assertEqual(self.train(models, work, mode="overlap"), [True, True])
        numpy.testing.assert_allclose(models[0]["w"], 5.0, atol=1e-2)
        numpy.testing.assert_allclose(models[1]["w"], 5.0, atol=1e-2)


class ComingAndGoing(MeshTest):
    def test_a_replica_that_comes_later_takes_over_weights_steps_and_state(self):
        first, late = arrays(0.0), arrays(9.0)
        mesh = self.mesh(first, "first", state={"counter": Counter({3: "x"})})
        first["w"][:] = 7
        mesh.step()
        counter = Counter({0: ""})
        with mesh, self.meanwhile(mesh.step), self.mesh(late, "late", state={"counter": counter}) as joined:
            self.assertGreater(joined.steps, 0)
        numpy.testing.assert_array_equal(late["w"], 7)
        self.assertEqual(counter.values, {3: "x"})

    def test_without_a_daemon_it_trains_alone_and_says_so_once(self):
        self.daemon.kill()
        with self.assertLogs("weightmesh") as logged:
            mesh = self.mesh(arrays(), "r")
            for _ in range(3):
                self.assertEqual(mesh.step().arrived, 0)
        self.assertEqual(mesh.status, "alone")
        self.assertEqual(len(logged.output), 1, logged.output)
        self.assertIn(self.daemon.socket, logged.output[0])

    def test_a_trainer_that_starts_before_its_daemon_waits_for_it(self):
        self.daemon.kill()
        told = threading.Event()
        logger = logging.getLogger("weightmesh")
        notes = lambda record: told.set() or True
        logger.addFilter(notes)
        self.addCleanup(logger.removeFilter, notes)
        found = []
        work = lambda mesh, model: mesh.status
        trainers = threading.Thread(
            target=lambda: found.extend(self.train([arrays(), arrays()], work))
        )
        trainers.start()
        self.assertTrue(told.wait(60))
        self.daemon.start()
        trainers.join()
        self.assertEqual(found, ["training", "training"])

    def test_it_trains_alone_when_the_daemon_dies(self):
        mesh = self.mesh(arrays(), "r")
        mesh.step()
        self.daemon.kill()
        mesh.step()
        self.assertEqual(mesh.status, "alone")


class Shared(unittest.TestCase):
    def test_state_keeps_its_types_at_any_depth(self):
        """As in SequentialLR, which holds the state of other schedulers."""
        values = {"parts": [{"milestones": {10: 1, 20: 2}}, {"rate": 0.5}], "name": "x"}
        own = {"parts": [{"milestones": {5: 1}}, {"rate": 1.0}], "name": "y"}
        receiver = Counter(own)
        State({"c": receiver}).load(State({"c": Counter(values)}).dump(False), {}, 0, False)
        self.assertEqual(receiver.values, values)


class Counter:
    """Has a state with numbers as keys, like the milestones of MultiStepLR."""

    def __init__(self, values):
        self.values = values

    def state_dict(self):
        return {"values": self.values, "function": print}

    def load_state_dict(self, state):
        self.__dict__.update(state)


class Mistakes(MeshTest):
    def test_arguments_are_checked(self):
        cases = [
            ({"w": [1.0]}, {}, TypeError, "w/0 is a float, not a NumPy array"),
            ({"w": numpy.zeros(3)}, {}, ValueError, "float32"),
            ({}, {}, ValueError, "no weights"),
            (3, {}, TypeError, "torch.nn.Module"),
            (arrays(), {"modes": 1}, TypeError, "unexpected keyword argument 'modes'"),
            (arrays(), {"mode": "fast"}, ValueError, "lockstep or overlap or async"),
            (arrays(), {"replicas_max": -1}, ValueError, "replicas_max"),
            (arrays(), {"state": {"x": 1}}, TypeError, "state_dict"),
        ]
        for model, options, kind, text in cases:
            with self.subTest(text), self.assertRaisesRegex(kind, text):
                self.mesh(model, "r", **options)

    def test_every_argument_has_a_name_and_is_described(self):
        described = (CHECKOUT / "client/docs/reference.md").read_text().partition("## Methods")[0]
        names = re.findall(r"\w+", "".join(re.findall(r"^\| `[^|]*", described, re.MULTILINE)))
        self.assertCountEqual(inspect.signature(weightmesh.Mesh).parameters, names)

    def test_help_describes_every_argument(self):
        described = weightmesh.Mesh.__doc__.partition("Args:")[2].partition("Attributes:")[0]
        names = ", ".join(re.findall(r"^ {6}(\w[\w, ]*):", described, re.MULTILINE)).split(", ")
        self.assertCountEqual(inspect.signature(weightmesh.Mesh).parameters, names)

    def test_an_array_of_another_shape_is_an_error(self):
        model = arrays()
        with self.mesh(model, "r") as mesh:
            model["w"] = numpy.zeros((3, 3), numpy.float32)
            with self.assertRaisesRegex(ValueError, "has shape"):
                mesh.step()

    def test_an_unaligned_array_is_refused_with_a_cure(self):
        array = numpy.frombuffer(bytearray(49), numpy.float32, offset=1)
        cure = r"w is not aligned .* model\['w'\]\.copy\(\)"
        self.assertRaisesRegex(ValueError, cure, self.mesh, {"w": array}, "r0")
        model = {"w": array.copy()}
        with self.mesh(model, "r0") as mesh:
            model["w"] = array
            self.assertRaisesRegex(ValueError, cure, mesh.step)

    def test_an_array_that_becomes_read_only_is_refused(self):
        model = {"w": numpy.zeros(12, numpy.float32)}
        with self.mesh(model, "r0") as mesh:
            model["w"] = numpy.frombuffer(bytes(48), numpy.float32)
            self.assertRaisesRegex(ValueError, "w is read-only", mesh.step)


class Interrupting(MeshTest):
    def test_ctrl_c_ends_the_wait_for_other_replicas(self):
        script = (
            "import meshes, numpy, weightmesh\n"
            "meshes.on_each_wait(lambda: print('waits', flush=True)).start()\n"
            f"weightmesh.Mesh({{'w': numpy.zeros(9, numpy.float32)}}, 'r', replicas_min=2,"
            f" socket_path={self.daemon.socket!r})\n"
        )
        trainer = self.start_process(
            [sys.executable, "-Bc", script],
            cwd=pathlib.Path(__file__).parent,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.assertEqual(trainer.stdout.readline(), "waits\n")
        trainer.send_signal(signal.SIGINT)
        _, errors = trainer.communicate(timeout=60)
        self.assertIn("KeyboardInterrupt", errors)
        self.assertEqual(trainer.returncode, -signal.SIGINT)


class Names(unittest.TestCase):
    def setUp(self):
        before = dict(os.environ)
        self.addCleanup(lambda: (os.environ.clear(), os.environ.update(before)))
        for name in before:
            if name.startswith(("WEIGHTMESH_RUN", "SLURM_", "TORCHELASTIC_", "GROUP_")):
                del os.environ[name]

    def test_the_launcher_names_the_run(self):
        with self.assertRaisesRegex(ValueError, "run_id is missing: give"):
            _names.run_id()
        os.environ.update(TORCHELASTIC_RUN_ID="none", GROUP_WORLD_SIZE="2")
        with self.assertRaisesRegex(ValueError, "run_id is missing: give"):
            _names.run_id()
        os.environ.update(TORCHELASTIC_RUN_ID="job")
        self.assertEqual(_names.run_id(), "job")
        os.environ.update(GROUP_WORLD_SIZE="1")
        with self.assertRaisesRegex(ValueError, "torchrun runs on this machine alone"):
            _names.run_id()
        os.environ.update(SLURM_JOB_ID="12")
        self.assertEqual(_names.run_id(), "12")
        os.environ.update(SLURM_CLUSTER_NAME="north", SLURM_STEP_ID="0")
        self.assertEqual(_names.run_id(), "north.12.0")
        os.environ.update(SLURM_ARRAY_JOB_ID="10")
        with self.assertRaisesRegex(ValueError, "Slurm array"):
            _names.run_id()
        os.environ.update(WEIGHTMESH_RUN_ID="mine")
        self.assertEqual(_names.run_id(), "mine")

    def test_processes_of_a_machine_have_names_of_their_own(self):
        os.environ.update(SLURM_LOCALID="3")
        self.assertRegex(_names.replica_name(), "^.+/3$")
        os.environ.update(LOCAL_RANK="2")
        self.assertRegex(_names.replica_name(), "^.+/2$")


class Declarations(unittest.TestCase):
    def test_they_are_those_of_the_headers(self):
        cure = "run tests/python/declarations.py"
        self.assertEqual(declarations.TARGET.read_text(), declarations.Generator().module(), cure)


if __name__ == "__main__":
    unittest.main()
