"""Tests what `weightmesh run` prints: the trainers' lines, progress, checkpoints and advice.

Most cases run real launchers with tiny scripts, whose output goes to files or to a pseudo-terminal.
Merging tests, without processes, how several trainers' output is interleaved. "Told" in a test's
name means that the user gets a message.
"""

import collections
import subprocess
import sys
import unittest

from daemons import BUILD
from launcher.jobs import JobTest
from launcher.launcher_test import python
from launcher.launches import eventually
from launcher.terminal import Terminal, screen_of

from weightmesh.launcher import file_collisions
from weightmesh.launcher.trainers.lines import LINE_BYTES_MAX, Lines
from weightmesh.launcher.trainers.reporter import describe_progress
from weightmesh.launcher.trainers.progress import describe_losses

NO_MESH = "It must create a weightmesh.Mesh"
# A prefix for scripts that take turns. after(name) waits for the file that done(name) creates.
TURNS = """
k = int(os.environ["WEIGHTMESH_LOCAL_REPLICA"])
def after(name):
    while not os.path.exists(name): time.sleep(0.01)
def done(name): open(name, "w").close()
"""
# Trainer 1 writes a whole line while that of trainer 0 is unfinished.
HALF_LINES = f"""{TURNS}
if k == 0:
    os.write(1, b"first "), os.write(2, b"FIRST "), done("a"), after("b")
    os.write(1, b"half\\n"), os.write(2, b"HALF\\n")
else:
    after("a"), os.write(1, b"other\\n"), os.write(2, b"OTHER\\n"), done("b")
"""
TRAINS = """
import numpy, weightmesh
mesh = weightmesh.Mesh({"w": numpy.zeros(99, "f4")}, checkpoint="model.npz")
"""


class OutputTest(JobTest):
    def run_here(self, *words, **options):
        return self.launch(*words, cwd=self.folder, **options)

    def on_terminal(self, *words, **variables):
        terminal = self.enterContext(Terminal())
        return self.run_here(*words, spawn=terminal.spawn, TERM="xterm", **variables), terminal


class MissingMesh(OutputTest):
    def test_each_machine_says_that_nothing_was_shared(self):
        code = f"{TURNS}tell('ready'); after('go')"
        launches = [self.run_here(*self.line(k), *python(code)) for k in range(2)]
        for launch in launches:
            launch.events("ready")
        (self.folder / "go").touch()
        for launch in launches:
            self.assert_ends(launch, 0, NO_MESH)
            self.assertNotIn("training begins", launch.errors())

    def test_ranks_and_other_programs_are_told_once(self):
        launch = self.launch("--local=2", "--ranks", "true")
        self.assert_ends(launch, 0)
        self.assertEqual(launch.errors().count(NO_MESH), 1)

    def test_a_trainer_in_cpp_that_ends_at_once_is_no_alarm(self):
        launch = self.launch(BUILD / "bin/letter_trainer", "--rounds=1")
        self.assert_ends(launch, 0)
        self.assertNotIn(NO_MESH, launch.errors())

    def test_a_failure_a_call_for_help_and_a_stopped_relay_are_no_alarm(self):
        stays = "signal.signal(15, lambda *_: sys.exit()); tell('ready'); time.sleep(600)"
        launches = [self.launch(*each) for each in (["false"], ["true", "-h"], python(stays))]
        launches[2].events("ready")
        launches[2].process.terminate()
        for launch, code in zip(launches, (1, 0, 0)):
            self.assert_ends(launch, code)
            self.assertNotIn(NO_MESH, launch.errors())


class News(OutputTest):
    def test_the_start_and_the_checkpoint_are_told_once_and_so_is_a_resume(self):
        for stop, start in (5, "training begins"), (9, "training goes on from step 5"):
            code = f"{TRAINS}for _ in mesh.until({stop}): mesh.step()"
            launch = self.run_here("--local=2", *python(code))
            self.assert_ends(launch, 0)
            self.assertEqual(
                launch.errors().partition("weightmesh: summary: ")[0].splitlines()[-2:],
                [
                    f"weightmesh: {start}",
                    f"weightmesh: saved the model of step {stop} to model.npz",
                ],
            )
            self.assertNotIn("\r", launch.errors() + launch.output())

    def test_the_start_of_a_trainer_in_cpp_is_told(self):
        self.launch(BUILD / "bin/letter_trainer", "--rounds=1000000").says("training begins")

    def test_a_terminal_shows_the_progress_below_the_output_until_the_end(self):
        turn = "mesh.step(); after('a'); print('x'); after('b')"
        code = f"{TURNS}{TRAINS}for _ in mesh.until(2): {turn}"
        launch, terminal = self.on_terminal(*python(code))
        terminal.shows(r"^weightmesh: step 1 of 2 \(50 %\), 1 replica\Z")
        (self.folder / "a").touch()
        terminal.shows(r"^x\nweightmesh: step 1 of 2 .*\Z")
        (self.folder / "b").touch()
        self.assertEqual(launch.wait(), 0)
        end = r"weightmesh: saved .* step 2 to model.npz\n(weightmesh: summary: .*\n)+\Z"
        terminal.shows(r"training begins\nx\nx\n" + end)

    def test_the_summary_tells_a_cut_off_half_from_one_that_has_left(self):
        run = {"run_id": "r", "machines": [{"node_id": name, "steps": "5"} for name in "ab"]}
        nodes = [{"info": {"node_id": name}, "reachable": name == "a"} for name in "ab"]
        for state, said in ("ACTIVE", "1 of 2 machines finished alone"), ("LEFT", "^$"):
            other = {"run_id": "r", "node_id": "b", "info": {"state": f"REPLICA_STATE_{state}"}}
            lines = describe_losses(run, {"nodes": nodes, "replicas": [other]})
            self.assertRegex("".join(lines), said)

    def test_the_progress_line_has_what_is_known(self):
        self.assertEqual(
            describe_progress(step=100, total=8000, replicas=4, steps_per_second=2.0),
            "step 100 of 8000 (1 %), 2 steps/s, 1:05:50 left, 4 replicas",
        )
        alone = describe_progress(step=7, total=0, replicas=0, steps_per_second=1234.5)
        self.assertEqual(alone, "step 7, 1234 steps/s, alone")
        endless = describe_progress(step=7, total=2**62, replicas=1, steps_per_second=0)
        self.assertEqual(endless, "step 7, 1 replica")


class Streams(OutputTest):
    def test_lines_stay_whole_and_unchanged_in_files(self):
        launch = self.run_here("--local=2", *python(HALF_LINES))
        self.assert_ends(launch, 0, "\nFIRST HALF\n")
        self.assertCountEqual(launch.output().splitlines(), ["first half", "other"])
        self.assertIn("\nOTHER\n", launch.errors())

    def test_a_progress_bar_shows_in_a_file_before_its_end(self):
        launch = self.launch("--local=2", *python("os.write(2, b'\\r7 % done'); time.sleep(600)"))
        launch.says("7 % done")

    def test_much_buffered_output_arrives_before_the_launchers_words(self):
        code = f"{TURNS}for _ in range(20000): print(str(k) * 77)\nsys.exit('last words')"
        launch = self.launch("--local=2", *python(code))
        self.assert_ends(launch, 1)
        counts = collections.Counter(launch.output().splitlines())
        self.assertEqual(counts, {"0" * 77: 20000, "1" * 77: 20000})
        self.assertRegex(launch.errors(), r"last words\n.*has ended with exit code 1\n\Z")

    def test_a_reader_that_has_gone_ends_the_trainers_as_in_any_pipe(self):
        launch = self.launch("--local=2", "yes", inside=["bash", "-c", '"$@" | head -n 1', "-"])
        self.assert_ends(launch, 0, "Broken pipe")
        self.assertEqual(launch.output(), "y\n")

    def test_on_a_terminal_each_line_names_its_replica_also_after_a_restart(self):
        code = f"""{TURNS}print(k, os.isatty(1), os.get_terminal_size().columns, file=sys.stderr)
sys.exit(k == 1 and os.environ["WEIGHTMESH_RESTART_COUNT"] == "0")"""
        launch, terminal = self.on_terminal("--local=2", "--max-restarts=1", *python(code))
        self.assertEqual(launch.wait(), 0)
        terminal.shows(NO_MESH)
        lines = [each for each in terminal.screen().splitlines() if "weightmesh: " not in each]
        columns = 200 - len("[replica 0] ")  # the terminal's width, less the prefix
        self.assertCountEqual(lines, [f"[replica {k}] {k} True {columns}" for k in (0, 1, 1)])

    def test_a_prompt_shows_and_gets_its_answer_and_the_windows_size(self):
        code = f"""{TURNS}if k == 0:
    print("name?", end=" ", flush=True), print("hello", input())
    while os.get_terminal_size().columns != 99 - len("[rank 0] "): time.sleep(0.01)"""
        launch, terminal = self.on_terminal("--local=2", "--ranks", *python(code))
        terminal.shows(r"^\[rank 0\] name\? $")
        terminal.type("you\n")
        terminal.shows("hello you$")
        terminal.resize(99)
        self.assertEqual(launch.wait(), 0)

    def test_raw_output_gives_the_trainers_the_terminal_itself(self):
        code = "print(os.path.sameopenfile(1, 2), os.ttyname(1) == os.ttyname(0))"
        launch, terminal = self.on_terminal(*python(code), WEIGHTMESH_RAW_OUTPUT="1")
        self.assertEqual(launch.wait(), 0)
        terminal.shows("^True True$")

    def test_a_job_in_the_background_draws_no_progress(self):
        code = f"{TRAINS}for _ in mesh.until(10**9): mesh.step(); mesh.save('other.npz')"
        shell = ["bash", "-mc", '"$@" & read; fg', "-"]
        _, terminal = self.on_terminal(*python(code), inside=shell)
        terminal.shows("saved the model")
        self.assertNotIn("\x1b[K", terminal.written())
        terminal.type("\n")
        eventually(lambda: "\x1b[Kweightmesh: step" in terminal.written(), terminal.screen)


class Merging(unittest.TestCase):
    def setUp(self):
        self.lines = Lines([b"a: ", b"b: "])

    def screen(self, *written):
        return screen_of(b"".join(written).decode().replace("\n", "\r\n"))

    def test_one_progress_bar_is_live_and_the_others_show_their_end(self):
        add, release = self.lines.add, self.lines.release
        live = add(0, b"\r1%"), add(1, b"\r2%"), release(0), release(1), add(0, b"\r3%")
        self.assertEqual(self.screen(*live), ["a: 3%"])
        rest = add(1, b"\r4%"), add(1, b"\r5%\n"), add(0, b"\r6%\n")
        self.assertEqual(self.screen(*live, *rest), ["a: 3%", "b: 5%", "a: 6%", ""])

    def test_a_line_that_was_cut_leaves_no_empty_one(self):
        lines = self.lines
        written = lines.add(0, b"x"), lines.release(0), lines.say(b"news\n"), lines.add(0, b"\ny\n")
        self.assertEqual(b"".join(written), b"a: x\nnews\na: y\n")

    def test_an_unfinished_last_line_is_ended_unless_the_stream_is_not_shared(self):
        self.assertEqual(self.lines.add(0, b"x") + self.lines.end(0), b"a: x\n")
        alone = Lines([b""])
        self.assertEqual((alone.add(0, b"x\r\0"), alone.end(0)), (b"x\r\0", b""))

    def test_an_endless_line_is_not_held(self):
        self.assertEqual(len(self.lines.add(1, bytes(LINE_BYTES_MAX + 1))), LINE_BYTES_MAX + 4)

    def test_the_status_yields_to_an_open_line(self):
        lines = self.lines
        written = lines.show_status(b"a long status"), lines.add(0, b"?"), lines.release(0)
        self.assertEqual(self.screen(*written, lines.show_status(b"next")), ["a: ?"])


class Advice(OutputTest):
    def script(self, text):
        (self.folder / "train.py").write_text(text)
        return str(self.folder / "train.py")

    def test_only_a_script_that_may_write_files_hears_of_is_writer(self):
        for text, may_collide in (
            (TRAINS, False),
            ("import os, weightmesh\nif weightmesh.is_writer(): os.mkdir('a')", False),
            ("import torch\ntorch.save(1, 'a')", True),
            ("from torch import save as keep", True),
            ("from torch.utils.tensorboard import SummaryWriter", True),
            ("print(1, file=open('a', 'w'))", True),
            ("import my_loop", True),
            ("from . import loop", True),
            ("no Python", True),
        ):
            self.assertEqual(file_collisions.may_collide([self.script(text)]), may_collide, text)
        self.assertTrue(file_collisions.may_collide(["-m", "train"]))
        launch = self.run_here("--local=2", self.script(TRAINS))
        self.assert_ends(launch, 0)
        self.assertNotIn("is_writer", launch.errors())

    def run_plainly(self, text, *words):
        self.script(text)
        environment = self.environment()
        environment.pop("WEIGHTMESH_RUN_ID", None)
        options = {"cwd": self.folder, "env": environment, "capture_output": True, "text": True}
        return subprocess.run([sys.executable, *words], **options)

    def test_a_script_without_a_launcher_gets_one_line(self):
        for words, line in (["train.py", "a b"], "train.py 'a b'"), (["-m", "train"], "-m train"):
            done = self.run_plainly(TRAINS, *words)
            self.assertEqual((done.returncode, done.stderr.count("\n")), (1, 1), done.stderr)
            self.assertIn(f"`weightmesh run --local 2 {line}`", done.stderr)

    def test_a_script_may_catch_that_error_and_keeps_its_other_tracebacks(self):
        text = (
            f"try: exec({TRAINS!r})\nexcept ValueError as error: print(type(error), error)\n1 / 0"
        )
        done = self.run_plainly(text, "train.py")
        self.assertIn("<class 'ValueError'> run_id is missing", done.stdout)
        self.assertRegex(done.stderr, r"(?s)\ATraceback.*ZeroDivisionError")


if __name__ == "__main__":
    unittest.main()
