"""CheckTest: the base class for tests of `weightmesh check`, which diagnoses a machine's setup.

It runs the real command with selected groups of checks, and parses the report. Its helpers fake a
faulty machine by wrapping the daemon's programs or by compiling stub libraries.
"""

import re
import subprocess
import sys

from daemons import BUILD
from launcher.launcher_test import LauncherTest
from launcher.launches import Launch

# A Python program that runs the command with only some groups, and with another deadline.
SELECTED = """
import sys
from weightmesh.check import command, scheduler
from weightmesh._command import main
scheduler.GROUPS = [group for group in scheduler.GROUPS if group.name in {groups!r}]
command._SECONDS_MAX, command._LINK_SECONDS = {seconds}, 0
sys.exit(main())
"""


class CheckTest(LauncherTest):
    def start(self, groups, *options, seconds=110, **variables):
        code = SELECTED.format(groups=groups.split(), seconds=seconds)
        command = sys.executable, "-c", code, "check", *options
        launch = Launch(self.folder, command, env=self.environment(**variables), cwd=self.folder)
        self.addCleanup(launch.kill)
        return launch

    def rows(self, launch, code):
        """Returns 'outcome: detail' by the name of each check."""
        self.assert_ends(launch, code)
        text = re.sub(r"\n {12,}", " ", launch.output())
        found = re.findall(r"(?m)^(ok|FAILED|not tested) +(\S.*?)  +(.*)$", text)
        return {name: f"{outcome}: {detail}" for outcome, name, detail in found}

    def programs(self, **preludes):
        """Wraps weightmeshd and weightmeshctl, and returns the variables that select them.

        Each wrapper first runs the Python code given for its name. That code may change
        `arguments`, or call the program `real` itself.
        """
        folder = self.new_folder()
        for name in "weightmeshd", "weightmeshctl":
            (folder / name).write_text(
                f"#!{sys.executable} -S\nimport json, os, subprocess, sys, time\n"
                f"real, arguments = {str(BUILD / 'bin' / name)!r}, sys.argv[1:]\n"
                f"{preludes.get(name, '')}\nos.execv(real, [real, *arguments])\n"
            )
            (folder / name).chmod(0o755)
        return {"WEIGHTMESH_PROGRAMS": str(folder)}

    def library(self, name, source):
        """Compiles a shared library, and returns its path."""
        path = self.new_folder() / name
        command = "cc", "-shared", "-fPIC", "-xc", "-", "-o", path
        subprocess.run(command, input=source, text=True, check=True)
        return path

    def pair(self, first=(), second=(), **variables):
        """Starts the check of the link on two machines, each with further variables of its own."""
        options = "--serve", "--address=127.0.0.1", "--port=0"
        server = self.start("link", *options, **{**variables, **dict(first)})
        options = *server.join_options(), "--address=127.0.0.2", "--port=0"
        return server, self.start("link", *options, **{**variables, **dict(second)})

    def mock_rdma(self, daemon=""):
        """Returns variables under which UCX's TCP stands in for an RDMA device."""
        daemon += """
if any("=rdma" in each for each in arguments):
    arguments = [each.replace("paths=rdma", "paths=tcp") for each in arguments]
    arguments = [each.replace("=rdma", "=any-network") for each in arguments]
    arguments.append("--insecure-tcp-weights")
"""
        ctl = """
if "doctor" in arguments:
    report = json.loads(subprocess.run([real, *arguments], stdout=subprocess.PIPE).stdout)
    found = report["examination"]
    found["rdma_problem"] = ""
    found["machine"].update(rdma_devices=["mock_0:1"], devices=[{"transport": "rc_mock"}])
    print(json.dumps(report))
    sys.exit()
"""
        return self.programs(weightmeshd=daemon, weightmeshctl=ctl)
