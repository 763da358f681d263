"""The command line of weightmesh_demo, in which daemons and trainers on this machine train a model.

The trainers sync by gossip: in each *round*, each *pulls* the *segments* (slices) of the model
from other replicas, and averages them with its own. `parse` reads the options, and refuses those
that contradict each other. The texts for --help in `_make_parser` say what each one means.

A *node* is one daemon with its trainer. With --chaos the demo injects a random fault (a *strike*)
about once a second. With --slow one trainer's rounds are stretched, and --pace-ms is the least time
of a round.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import re
from pathlib import Path
from typing import Any, Callable, NamedTuple, NoReturn
from collections.abc import Sequence

PROGRAM = "weightmesh_demo"
# The default least time of a round when transfers overlap with training. A step of this small
# model is shorter than a pull, so a trainer would otherwise outrun its transfers.
_OVERLAP_PACE_MS = 20
# The same with --chaos, so that its faults (*strikes*) come in the middle of rounds.
_CHAOS_PACE_MS = 200
# The end of a run with --chaos has no strikes, so that all replicas can come back.
_CHAOS_QUIET_MS = 10_000
_SEED_MAX = 2**63 - 1
_SWITCHES = "--keep-running", "--no-baselines"  # the options without a value

_DESCRIPTION = """\
weightmesh_demo: starts daemons and trainers on this machine. They form a mesh and train a
model on UCI Letter. Shows the mesh meanwhile, and compares the accuracy with exact
averaging and with no communication."""
_EPILOG = """\
Examples
  weightmesh_demo --mode overlap --wire bf16
  weightmesh_demo --nodes 8 --kill 2@100     one daemon dies, the others train on
  weightmesh_demo --nodes 8 --chaos 1        daemons and trainers are killed and come back
  weightmesh_demo --mode async --slow 0:3    one trainer is three times slower
  weightmesh_demo --keep-running             then look at the mesh with weightmeshctl

Exit codes: 0 trained, 1 failed (the last lines say why and where the logs are), 2 usage."""


class UsageError(Exception):
    """The message names the option and the fix."""


class Kill(NamedTuple):
    """The value of --kill."""

    node: int
    round: int


class Slow(NamedTuple):
    """The value of --slow."""

    trainer: int
    factor: float


class Options(argparse.Namespace):
    """The parsed options. The texts for --help in _make_parser say what they mean."""

    nodes: int
    rounds: int
    segments: int
    workers: int
    peers: int
    schedule: str
    wire: str
    mode: str
    seed: int
    pace_ms: int
    slow: Slow | None
    kill: Kill | None
    chaos: int | None
    keep_running: bool
    baselines: bool
    output: str
    work_dir: str
    data: str
    weightmeshd: str
    letter_trainer: str
    weightmeshctl: str

    def slowness(self, trainer: int) -> float:
        """How many times as long as the others' the rounds of that trainer take."""
        return self.slow.factor if self.slow and self.slow.trainer == trainer else 1

    def pace_ms_of(self, trainer: int) -> int:
        return int(self.pace_ms * self.slowness(trainer) + 0.5)

    def rounds_of(self, trainer: int) -> int:
        """How many rounds it trains. A slow trainer has fewer, so that all end together.

        In lockstep the others wait for it instead.
        """
        if self.mode == "lockstep":
            return self.rounds
        return max(1, int(self.rounds / self.slowness(trainer) + 0.5))

    def quiet_rounds(self) -> int:
        """How many of the last rounds have no strikes with --chaos."""
        return math.ceil(_CHAOS_QUIET_MS / self.pace_ms)


def parse(words: Sequence[str], programs: Path) -> Options:
    """Parses the arguments `words`. `programs` is the default folder of the executables.

    Raises UsageError, or SystemExit after --help.
    """
    options = _make_parser(programs).parse_args(_normalize(words), Options())
    # The default of --pace-ms depends on other options.
    if "pace_ms" not in options:  # argparse.SUPPRESS leaves it unset if it was not given
        usual_ms = 0 if options.mode == "lockstep" else _OVERLAP_PACE_MS
        options.pace_ms = usual_ms if options.chaos is None else _CHAOS_PACE_MS
    if conflict := _kill_conflict(options) or _slow_conflict(options) or _chaos_conflict(options):
        raise UsageError(conflict)
    return options


class _Parser(argparse.ArgumentParser):
    """Raises UsageError instead of ending the process."""

    def error(self, message: str) -> NoReturn:
        raise UsageError(message.replace("argument --", "--"))


def _make_parser(programs: Path) -> _Parser:
    layout = argparse.RawDescriptionHelpFormatter
    usage = "%(prog)s [OPTIONS]"
    parser = _Parser(
        prog=PROGRAM,
        usage=usage,
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=layout,
        allow_abbrev=False,
    )
    group = parser.add_argument_group("Training")

    def add(name: str, default: object, text: str, **more: Any) -> None:
        """Adds an option to the present `group`, and shows its default in the help."""
        shown = " [%(default)s]" if default and default is not argparse.SUPPRESS else ""
        group.add_argument(name, default=default, help=text + shown, **more)

    def number(name: str, default: object, least: int, most: int, text: str) -> None:
        word = "SEED" if most == _SEED_MAX else f"{least}..{most}"
        add(name, default, text, type=_whole_number(least, most), metavar=word)

    def choice(name: str, choices: str, text: str) -> None:
        """`choices` are separated by spaces, and the first is the default."""
        add(name, choices.split()[0], text, choices=choices.split())

    # fmt: off
    number("--nodes", 4, 1, 64, "Number of daemons; each has one trainer")
    number("--rounds", 280, 1, 10_000_000, "Rounds of training")
    number("--segments", 18, 1, 4096, "Parts of the model; each is pulled from another replica")
    number("--workers", 1, 1, 16,
           "Threads of each trainer, which average their gradients (the hierarchical mode)")
    number("--peers", 1, 1, 4, "Replicas from which each segment is pulled in a round")
    choice("--schedule", "hash_cycle derangement exponential", "How each round pairs the replicas")
    choice("--wire", "fp32 bf16 int8 mod8 mod4",
           "Format of weights on the network: fp32, bf16 (half the bytes), int8 or mod8 (a "
           "quarter), or mod4 (an eighth)")
    choice("--mode", "lockstep overlap async",
           "lockstep: each round waits for its pulls; overlap: train while segments arrive, and "
           "mix them in the next round; async: as overlap, but take the newest weights of a peer, "
           "for trainers of different speed")
    number("--seed", 1, 0, _SEED_MAX, "Seed of weights, shards, batches and schedule")
    number("--pace-ms", argparse.SUPPRESS, 0, 60_000,
           "Least time of a round [0; with --mode overlap or async 20, because a step of this "
           "small model is shorter than a pull; with --chaos 200]")

    group = parser.add_argument_group("Running")
    add("--slow", None,
        "Rounds of trainer K (from 0) take FACTOR times --pace-ms, for example 0:3. In overlap and "
        "async it trains fewer rounds, so that all end together", type=_slow, metavar="K:FACTOR")
    add("--kill", None,
        "Kill daemon K (from 0) soon after ROUND. Its trainer trains on alone, and the others pull "
        "from each other", type=_kill, metavar="K@ROUND")
    number("--chaos", None, 0, _SEED_MAX,
           "About once a second kill a trainer or a daemon (kill -9), stop it for a moment, drain "
           "a daemon (SIGTERM), or start again what has ended, which then joins the run. SEED "
           "decides which. At least two nodes always train, so --nodes is at least 3. In the last "
           "10 s nothing is killed, and all come back")
    add("--keep-running", False, "Keep the daemons running after the result, until Ctrl-C",
        action="store_true")
    group.add_argument("--no-baselines", action="store_false", dest="baselines",
                       help="Leave out the comparison with exact averaging and no communication")
    choice("--output", "table json",
           "table; or json: one document on standard output, and progress on standard error")

    group = parser.add_argument_group("Files")
    add("--work-dir", "",
        "Folder for logs, results and state; created if missing [a temporary folder]",
        metavar="FOLDER")
    add("--data", "", "letter-recognition.data [the file in the source tree]", metavar="FILE")
    add("--weightmeshd", f"{programs}/weightmeshd", "Program of the daemon", metavar="FILE")
    add("--letter-trainer", f"{programs}/letter_trainer", "Program of the trainer", metavar="FILE")
    add("--weightmeshctl", f"{programs}/weightmeshctl",
        "Shown in the commands that look at the mesh", metavar="FILE")
    # fmt: on
    return parser


def _normalize(words: Sequence[str]) -> list[str]:
    """Applies two rules of weightmesh's C++ programs, which argparse lacks.

    A switch may be written as --SWITCH=true or --SWITCH=false, and no other option may come twice.
    """
    plain: list[str] = []
    named = set()
    for word in words:
        name, _, value = word.lower().partition("=")
        if name in _SWITCHES and value in ("true", "on", "yes", "1"):
            plain.append(name)
        elif name in _SWITCHES and value in ("false", "off", "no", "0"):
            pass  # a switch that is turned off is left out
        else:
            plain.append(word)
        if name in named:
            raise UsageError(f"{name} is given twice")
        if name.startswith("--") and name not in _SWITCHES:
            named.add(name)
    return plain


def _whole_number(least: int, most: int) -> Callable[[str], int]:
    """An argparse type for integers in that range."""

    def convert(text: str) -> int:
        with contextlib.suppress(ValueError):
            number = int(text, 8 if re.fullmatch(r"0[0-7]+", text) else 0)  # as in C
            if least <= number <= most:
                return number
        raise argparse.ArgumentTypeError(f"Value {text} not in range {least} to {most}")

    return convert


# The argparse types of --kill and --slow. An empty value means that the option is not used.
def _kill(text: str) -> Kill | None:
    node, _, at = text.partition("@")
    with contextlib.suppress(ValueError):
        if int(node) >= 0 and int(at) >= 1:
            return Kill(int(node), int(at))
    if text:
        raise UsageError(f'--kill is "{text}"; write K@ROUND, for example 2@100')
    return None


def _slow(text: str) -> Slow | None:
    trainer, _, factor = text.partition(":")
    with contextlib.suppress(ValueError):
        if int(trainer) >= 0 and 1 < float(factor) <= 100:
            return Slow(int(trainer), float(factor))
    if text:
        raise UsageError(
            f'--slow is "{text}"; write K:FACTOR, for example 0:3, with a FACTOR above 1 and at '
            "most 100"
        )
    return None


def _all_nodes(options: Options) -> str:
    return f"with --nodes {options.nodes} they are 0 to {options.nodes - 1}"


def _kill_conflict(options: Options) -> str:
    """This and the next two return why the options do not fit together, or an empty string."""
    kill = options.kill
    if kill and kill.node >= options.nodes:
        return f"--kill names daemon {kill.node}; {_all_nodes(options)}"
    if kill and kill.round >= options.rounds:
        return f"--kill names round {kill.round}; it must be below --rounds {options.rounds}"
    return ""


def _slow_conflict(options: Options) -> str:
    if options.slow and options.slow.trainer >= options.nodes:
        return f"--slow names trainer {options.slow.trainer}; {_all_nodes(options)}"
    if options.slow and options.pace_ms == 0:
        return (
            "--slow makes rounds longer than --pace-ms, which is 0: give that, too, for example 20"
        )
    return ""


def _chaos_conflict(options: Options) -> str:
    if options.chaos is None:
        return ""
    if options.kill:
        return "--chaos and --kill exclude each other: --chaos kills daemons by its own plan"
    if options.slow:
        return (
            "--chaos and --slow exclude each other: a trainer that comes back takes the round "
            "number of the others"
        )
    if options.nodes < 3:
        return "--chaos needs --nodes 3 or more: at least two always train"
    if options.pace_ms == 0:
        return "--chaos strikes once a second, so rounds need a length: for example --pace-ms 50"
    if options.rounds <= options.quiet_rounds():
        return (
            f"--chaos leaves the last {_CHAOS_QUIET_MS // 1000} s without strikes, which are "
            f"{options.quiet_rounds()} rounds of --pace-ms {options.pace_ms}: give more --rounds"
        )
    return ""
