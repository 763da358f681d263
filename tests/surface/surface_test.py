"""Tests that the names and the examples of the last release's manual still work.

names.txt lists the names. The folder examples has the manual's complete programs, unchanged. The
tests of today's manual cannot replace this one, because they change together with that manual.
"""

import importlib
import inspect
import os
import pathlib
import re
import subprocess
import sys

import numpy

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "python"))

from daemons import BUILD, CHECKOUT, DaemonTest  # noqa: E402
from launcher.launches import Launch  # noqa: E402

import weightmesh  # noqa: E402

HERE = pathlib.Path(__file__).resolve().parent
LAUNCHER = sys.executable, "-m", "weightmesh"
ENVIRONMENT = {
    **os.environ,
    "OMP_NUM_THREADS": "1",
    "PYTHONPATH": str(CHECKOUT / "client/python"),
    "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
}
# What the C++ example leaves to its reader.
OWN_FUNCTIONS = """#include <cstdint>
void Initialise(int, void*, void*) {}
void ShuffleData(uint64_t) {}
float LearningRate(uint64_t) { return 0; }
void TrainOneStep(void*, void*, float) {}
template <typename T> void Save(const T&, const T&) { __builtin_puts("saved"); }
"""


def names(kind):
    text = (HERE / "names.txt").read_text().partition(f"\n[{kind}]\n")[2].partition("\n[")[0]
    assert text.split(), f"names.txt has no {kind}"
    return text.split()


def text_of(*patterns):
    return "\n".join(file.read_text() for each in patterns for file in CHECKOUT.glob(each))


def help_of(*command):
    return subprocess.check_output([*command, "--help"], env=ENVIRONMENT, text=True)


class Names(DaemonTest):
    def assert_all_in(self, kind, text, pattern=r"(?<![\w-]){}(?![\w-])"):
        missing = [x for x in names(kind) if not re.search(pattern.format(re.escape(x)), text)]
        self.assertEqual(missing, [], kind)

    def test_python(self):
        daemon, weights = self.start_daemon(), {"w": numpy.zeros(4, "f")}
        with weightmesh.Mesh(weights, "run", replicas_min=1, socket_path=daemon.socket) as mesh:
            self.assert_all_in("Mesh members", " ".join(dir(mesh)))
            self.assert_all_in("Round", " ".join(mesh.step()._fields))
        arguments = inspect.signature(weightmesh.Mesh).parameters
        self.assert_all_in("Mesh arguments", " ".join(arguments))
        for name in names("python"):
            module, _, attribute = f"weightmesh.{name}".rpartition(".")
            self.assertTrue(callable(getattr(importlib.import_module(module), attribute)))

    def test_c_and_cpp(self):
        lines = ["#include <weightmesh/course.h>", "#include <weightmesh/weightmesh.hpp>"]
        for name in names("c"):
            lines += [f"#ifndef {name}", f"namespace user {{ using ::{name}; }}", "#endif"]
        for k, field in enumerate(names("c fields")):
            lines.append(f"using Field{k} = decltype({field.replace('.', '::')});")
        lines += [f"using weightmesh::{name};" for name in names("c++")]
        compile_cpp("\n".join(lines), "-fsyntax-only")

    def test_commands_and_their_options(self):
        for kind, program in (
            ("weightmesh", LAUNCHER),
            ("weightmeshctl", [BUILD / "bin/weightmeshctl"]),
        ):
            commands = [name.split("/") for name in names(f"{kind} commands")]
            helps = [help_of(*program), *(help_of(*program, *each) for each in commands)]
            self.assert_all_in(f"{kind} options", "\n".join(helps))
        self.assert_all_in("weightmeshd options", help_of(BUILD / "bin/weightmeshd"))

    def test_variables_and_metrics(self):
        sources = "client/python/weightmesh/**/*.py", "client/**/*.cc", "daemon/**/*.cc"
        self.assert_all_in("variables", text_of(*sources, "deploy/wheel/*.py"), '"{}"')
        self.assert_all_in("metrics", text_of("daemon/web/*.cc"), '"{}')

    def test_grpc_methods_and_the_daemons_settings(self):
        self.assert_all_in("grpc methods", text_of("proto/**/mesh.proto"), r"rpc {}\(")
        self.assert_all_in("daemon settings", text_of("proto/**/daemon_config.proto"), r" {} = \d")


def compile_cpp(source, *options):
    command = ["c++", "-std=c++17", f"-I{CHECKOUT}/client/include", "-xc++", "-", *options]
    subprocess.run(command, input=source, text=True, check=True)


class Examples(DaemonTest):
    def run_on_two_replicas(self, program):
        command = *LAUNCHER, "run", "--local=2", program
        environment = {**ENVIRONMENT, "XDG_STATE_HOME": str(self.new_folder())}
        launch = Launch(self.new_folder(), command, cwd=program.parent, env=environment)
        self.addCleanup(launch.kill)
        self.assertEqual(launch.wait(), 0, launch)
        return launch

    def test_the_python_scripts_learn_one_model(self):
        for name in "readme.py", "from_ddp.py":
            script = self.new_folder() / name
            script.write_text((HERE / f"examples/{name}.txt").read_text())
            first, second = re.findall(
                r"accuracy ([\d.]+)%", self.run_on_two_replicas(script).output()
            )
            self.assertEqual(first, second)
            self.assertGreater(float(first), 90)

    def run_cpp(self, source):
        program = self.new_folder() / "trainer"
        library = f"-L{BUILD}/lib", f"-Wl,-rpath,{BUILD}/lib", "-lweightmesh"
        compile_cpp(source, *library, "-o", program)
        return self.run_on_two_replicas(program)

    def test_the_cpp_programs_end_with_a_common_model(self):
        launch = self.run_cpp(OWN_FUNCTIONS + (HERE / "examples/cpp.cc.txt").read_text())
        self.assertEqual(launch.output().split(), ["saved", "saved"])
        source = (HERE / "examples/getting_started.cc.txt").read_text()
        launch = self.run_cpp(source.replace("kSteps = 100000", "kSteps = 50"))
        self.assertEqual(launch.errors().count("training from step 0"), 2)
        self.assertNotIn("no common model", launch.errors())
