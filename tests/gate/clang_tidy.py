"""Runs clang-tidy on single files, headers too, without a build. Remembers what has passed."""

from __future__ import annotations

import hashlib
import json
import os
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

LANGUAGES = {
    ".c": ["-xc", "-std=c11"],
    ".cc": ["-xc++", "-std=c++20"],
    ".h": ["-xc++", "-std=c++20", "-Wno-pragma-once-outside-header"],
    ".hpp": ["-xc++", "-std=c++20", "-Wno-pragma-once-outside-header"],
}
# Holds an empty file for each text that has passed. All clones share it.
PASSED = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "weightmesh/tidy")
# A header is checked as a file of its own, so findings in included files are not reported.
COMMAND = ["clang-tidy", "--quiet", "--header-filter=^$"]


def configure(build: Path) -> dict[str, list[str]]:
    """Generates protobuf's headers. Returns the compiler's command for each source file."""
    subprocess.check_output(["cmake", "--preset=dev", "-B", str(build)])
    listed = subprocess.check_output(["ninja", "-C", str(build), "-t", "targets", "all"], text=True)
    targets = (line.partition(":")[0] for line in listed.splitlines())
    headers = [target for target in targets if target.endswith(".pb.h")]
    subprocess.check_call(["ninja", "--quiet", "-C", str(build), *headers])
    entries = json.loads((build / "compile_commands.json").read_text())
    return {entry["file"]: shlex.split(entry["command"]) for entry in entries}


def flags_of(file: Path, commands: dict[str, list[str]]) -> list[str]:
    """A header has no command. So it gets the macros of the source with the most similar path, and
    every file gets the include folders of all targets."""
    includes = set()
    for command in commands.values():
        for word, following in zip(command, command[1:]):
            if word.startswith("-I"):
                includes.add(word)
            elif word == "-isystem":
                includes.add(word + following)
    path = str(file.resolve())
    nearest = max(commands, key=lambda source: len(os.path.commonprefix([source, path])))
    macros = [word for word in commands[nearest] if word.startswith("-D")]
    return [*LANGUAGES[file.suffix], *sorted(includes), *macros]


def check_file(file: Path, flags: list[str], rules: bytes) -> bool:
    expanded = subprocess.run(["clang", "-E", *flags, str(file)], stdout=subprocess.PIPE)
    if expanded.returncode != 0:
        return False
    text = file.read_bytes() + expanded.stdout.replace(os.getcwdb(), b"")
    mark = PASSED / hashlib.sha256(rules + text).hexdigest()
    if not mark.exists():
        found = subprocess.run([*COMMAND, str(file), "--", *flags], capture_output=True, text=True)
        if found.returncode != 0:
            print(found.stdout or found.stderr, flush=True)
            return False
        mark.touch()
    return True


def check(files: list[Path], build: Path, jobs: int) -> bool:
    """Prints the findings, and returns whether there are none. Call it in the sources' root."""
    if not files:
        return True
    commands = configure(build)
    rules = subprocess.check_output(["clang-tidy", "--version"])
    rules += Path(".clang-tidy").read_bytes() + Path(__file__).read_bytes()
    PASSED.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor(jobs) as pool:
        runs = [pool.submit(check_file, file, flags_of(file, commands), rules) for file in files]
    return all(run.result() for run in runs)
