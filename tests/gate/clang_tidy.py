"""Runs clang-tidy on sources and headers, without a build. Remembers what has passed.

lint.py calls `check`. clang-tidy is slow, so files with the same flags are checked as one
translation unit, and a unit is skipped if its preprocessed text has passed before.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import subprocess
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

CPP = ["-xc++", "-std=c++23", "-Wno-pragma-once-outside-header"]
LANGUAGES = {".c": ["-xc", "-std=c23"], ".cc": CPP, ".h": CPP, ".hpp": CPP}
# The cache: one empty file for each unit that has passed, named by its hash. All clones share it.
PASSED = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "weightmesh/tidy")
COMMAND = ["clang-tidy-22", "--quiet", "--config-file=.clang-tidy"]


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


def findings(files: list[Path], flags: list[str], rules: bytes) -> str:
    """Checks the files as one unit. Findings in other headers are not reported."""
    main = str(files[0])
    if len(files) > 1:
        main = os.devnull
        flags = flags + [f"--include={file.resolve()}" for file in files]
    expanded = subprocess.run(["clang-22", "-E", *flags, main], capture_output=True)
    if expanded.returncode != 0:
        return expanded.stderr.decode()
    text = b"".join(map(Path.read_bytes, files)) + expanded.stdout.replace(os.getcwdb(), b"")
    mark = PASSED / hashlib.sha256(rules + text).hexdigest()
    if mark.exists():
        return ""
    names = "|".join(re.escape(str(file)) for file in files)
    command = [*COMMAND, f"--header-filter=/({names})$", main, "--", *flags]
    found = subprocess.run(command, capture_output=True, text=True)
    if found.returncode != 0:
        return found.stdout or found.stderr or f"{main}: clang-tidy ended with {found.returncode}"
    mark.touch()
    return ""


def check_together(files: list[Path], flags: list[str], rules: bytes) -> bool:
    """Checks the files as one unit, and bisects after a failure.

    Files may fail together and pass alone, if they give one name to different things.
    """
    found = findings(files, flags, rules)
    if not found:
        return True
    if len(files) == 1:
        print(found, flush=True)
        return False
    half = len(files) // 2
    first = check_together(files[:half], flags, rules)
    return check_together(files[half:], flags, rules) and first


def check(files: list[Path], build: Path, jobs: int) -> bool:
    """Prints the findings, and returns whether there are none. Call it in the sources' root."""
    if not files:
        return True
    commands = configure(build)
    # clang would take the standard library of Debian's own GCC, which is too old.
    libgcc = Path(subprocess.check_output(["g++", "-print-libgcc-file-name"], text=True).strip())
    gcc = f"--gcc-install-dir={libgcc.parent}"
    rules = subprocess.check_output([COMMAND[0], "--version"])
    rules += Path(".clang-tidy").read_bytes() + Path(__file__).read_bytes()
    PASSED.mkdir(parents=True, exist_ok=True)
    # Nearly all of clang-tidy's time goes into the libraries' headers, so files share a run.
    groups = defaultdict(list)
    for file in files:
        groups[file.parent.parts[:2], tuple(flags_of(file, commands))].append(file)
    with ThreadPoolExecutor(jobs) as pool:
        runs = [
            pool.submit(check_together, group, [gcc, *flags], rules)
            for (_, flags), group in groups.items()
        ]
    return all(run.result() for run in runs)
