"""Tests the command that the first machine prints, and that the job's token gets into no output.

The *line* is that command. On a terminal it has the token in a variable, and otherwise it names a
private file.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import unittest
from pathlib import Path

from launcher.launcher_test import FIRST, TELLS_ENVIRONMENT, TOKEN, LauncherTest, python
from launcher.launches import TRAINER, Launch
from launcher.terminal import Terminal

ANY_TOKEN = "[0-9a-f]{63}"
WAITS = "sleep", "600"


class TokenTest(LauncherTest):
    def paste(self, line: str) -> Launch:
        """Runs a printed line in a shell."""
        script = f'weightmesh() {{ exec {sys.executable} -m weightmesh "$@"; }}\n{line}'
        launch = Launch(self.folder, ["bash", "-c", script], env=self.environment())
        self.addCleanup(launch.kill)
        return launch

    def on_terminal(self, *words: object, **variables: str) -> tuple[Launch, Terminal]:
        terminal = self.enterContext(Terminal())
        variables = {"MPLBACKEND": "", **variables}
        return self.weightmesh(*words, spawn=terminal.spawn, **variables), terminal


class NewTokens(TokenTest):
    def test_a_log_gets_the_name_of_a_private_file_that_outlasts_the_launch(self) -> None:
        log = self.folder / "log"
        first = self.launch(*FIRST, f"--log-file={log}", TRAINER, 10)
        second = self.paste(shlex.join(first.line_for_others()))
        self.assert_one_model([first, second])
        self.assertNotRegex(f"{first}{second}{log.read_text()}", ANY_TOKEN)
        for file in Path(first.join_options()[1]), log:
            self.assertEqual(file.stat().st_mode & 0o777, 0o600)

    def test_a_terminal_shows_it_in_a_variable_and_no_file_stays(self) -> None:
        first, terminal = self.on_terminal("run", *FIRST, TRAINER, 10)
        line = terminal.shows(r"WEIGHTMESH_TOKEN=\w{64} weightmesh run --join 127.* 10$")[0]
        self.assert_ends(self.paste(line), 0)
        self.assertEqual(first.wait(), 0)
        self.assertEqual(list(self.state.iterdir()), [])

    def test_the_terminal_of_a_notebook_cell_counts_as_a_log(self) -> None:
        for variables in {"JPY_PARENT_PID": "1"}, {"MPLBACKEND": "module://backend_inline"}:
            _, terminal = self.on_terminal("run", *FIRST, *WAITS, **variables)
            self.assertIn("--token-file", terminal.shows("weightmesh run .* sleep 600")[0])
            self.assertNotRegex(terminal.written(), ANY_TOKEN)
        launch, terminal = self.on_terminal("token", JPY_PARENT_PID="1")
        self.assertEqual(launch.wait(), 2)
        terminal.shows("name a file")

    def test_a_folder_that_others_can_change_does_not_get_the_file(self) -> None:
        folder, elsewhere = self.state / "weightmesh", self.new_folder()

        def assert_avoided() -> None:
            first = self.launch(*FIRST, *WAITS)
            self.assertIn(self.temporary, Path(first.join_options()[1]).parents)
            self.assertRegex(first.token(), ANY_TOKEN)

        folder.symlink_to(elsewhere)
        assert_avoided()
        folder.unlink()
        folder.mkdir()
        folder.chmod(0o777)
        assert_avoided()

    def test_the_command_token_makes_a_file_private_and_still_fills_a_pipe(self) -> None:
        file = self.folder / "job.token"
        self.assert_ends(self.paste(f"umask 022; weightmesh token > {file}"), 0)
        self.assertEqual(file.stat().st_mode & 0o777, 0o600)
        self.assertRegex(file.read_text(), ANY_TOKEN)
        self.assertRegex(
            subprocess.check_output(
                [sys.executable, "-m", "weightmesh", "token"], env=self.environment(), text=True
            ),
            ANY_TOKEN,
        )


class GivenTokens(TokenTest):
    def test_no_error_quotes_a_misplaced_token(self) -> None:
        for line in (
            f"{TOKEN}@host",
            f"run --jion={TOKEN}@host true",
            f"run --jion {TOKEN}@host true",
            f"run --regime {TOKEN} true",
            f"run --token-file {TOKEN} true",
            f"run {TOKEN[1:]}@host true",
            f"run WEIGHTMESH_TOKEN={TOKEN} true",
            f"run echo --join {TOKEN}@host",
            f"check {TOKEN}@host",
        ):
            with self.subTest(line):
                launch = self.weightmesh(*line.split())
                self.assertNotEqual(launch.wait(), 0)
                self.assertNotRegex(str(launch), ANY_TOKEN)

    def test_the_line_does_not_repeat_a_token_in_the_command(self) -> None:
        first = self.launch(*FIRST, "sh", "-c", "sleep 600", TOKEN, WEIGHTMESH_TOKEN=TOKEN)
        self.assertEqual(first.line_for_others()[-1], "***")

    def test_a_trainer_inherits_no_token(self) -> None:
        command = f"env WEIGHTMESH_TOKEN={TOKEN} weightmesh run train.py"
        variables = {"WEIGHTMESH_TOKEN": TOKEN, "SUDO_COMMAND": command, "WEIGHTMESH_RUN_ID": "a"}
        own_daemon = f"--socket={self.start_daemon().socket}", "--nnodes=1", "--node-rank=0"
        for options in (), ("--ddp", *own_daemon):
            with self.subTest(options):
                launch = self.launch(*options, *python(TELLS_ENVIRONMENT), **variables)
                (environment,) = launch.events("ready")
                self.assertEqual([k for k, value in environment.items() if TOKEN in value], [])


class Lines(TokenTest):
    def test_the_line_carries_the_settings_of_the_job_but_not_those_of_the_machine(self) -> None:
        name = "Anna's run $HOME"
        shared = ["--daemon-option=--detection-target-ms", "--daemon-option=60000"]
        options = "--regime=pretraining", "--site=office", "--daemon-option=--log-level=info"
        tells = python(TELLS_ENVIRONMENT + "; time.sleep(600)")
        variables = {"WEIGHTMESH_RUN_ID": name}
        first = self.launch(*FIRST, *options, "--trusted-fabric", *shared, *tells, **variables)
        line = first.says(r"(?s)^    (\S.*sleep\(600\)')\n")[1]
        (environment,) = self.paste(line).events("ready")
        variables["WEIGHTMESH_REGIME"] = "pretraining"
        self.assertEqual({name: environment.get(name) for name in variables}, variables)
        self.assertEqual(re.findall(r"--(?:daemon-option|site)\S*", line), shared)
        self.assertIn(" --trusted-fabric ", line)

    def test_a_notebook_takes_a_line_with_variables(self) -> None:
        first = self.launch(*FIRST, *WAITS, WEIGHTMESH_TOKEN=TOKEN, WEIGHTMESH_RUN_ID="a b")
        line = f"WEIGHTMESH_TOKEN={TOKEN} " + first.says(r"^    (\S.*)\n")[1]
        code = f"import weightmesh; weightmesh.launch(input()); {TELLS_ENVIRONMENT}"
        reader, writer = os.pipe()
        with open(writer, "w") as pipe:
            print(line, file=pipe)
        with open(reader) as pipe:
            kernel = Launch(self.folder, python(code), env=self.environment(), stdin=pipe)
        self.addCleanup(kernel.kill)
        (environment,) = kernel.events("ready")
        self.assertEqual(environment["WEIGHTMESH_RUN_ID"], "a b")
        self.assertNotIn(TOKEN, str(kernel))


if __name__ == "__main__":
    unittest.main()
