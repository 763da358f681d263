"""The entry point of the command `weightmesh`, which hands each subcommand to its module.

- `run` starts a daemon and the user's training script on this machine (launch.py).
- `token` makes the secret that the machines of one training job share.
- `check` tests the machine and the network, and `status` shows the running jobs.
- The others, such as `stop`, send a command to a running job (steering.py).

Errors are printed as one message without a traceback, and become exit codes.
"""

from __future__ import annotations

import os
import stat
import sys
from pathlib import Path

from ._base.messages import is_terminal
from ._base.version import VERSION
from .check.command import run_checks
from .launcher import steering
from .launcher.arguments import command_line, job_token
from .launcher.arguments.job_token import Token
from .launcher.arguments.request import Request, make_check_request, make_request
from .launcher.host import slurm
from .launcher.host.exit_codes import exit_code_of
from .launcher.host.folder import PrivateFolder
from .launcher.host.guard import run_guarded
from .launcher.host.programs import Programs
from .launcher.launch import Launch
from .launcher.status import show_status, watch_status
from .launcher.trainers.trainers import resolve_command

_STDOUT = 1


def _print_token() -> None:
    """Prints a new token. If the output goes into a file, that file is made private first."""
    if os.isatty(_STDOUT) and not is_terminal(_STDOUT):
        raise ValueError("a notebook would save the token: name a file, as in `token job.token`")
    if stat.S_ISREG(os.fstat(_STDOUT).st_mode):
        os.fchmod(_STDOUT, 0o600)
    print(Token.draw().digits)


def _write_token(path: str) -> None:
    """Writes a new token to a new file that only the user can read."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise RuntimeError(f"{path} exists: remove it if its job has ended") from None
    with open(descriptor, "w") as file:
        print(Token.draw().digits, file=file)


def _start_again_without(token: Token) -> None:
    """Restarts this process with the token in its environment instead of its command line.

    All users of a machine can read a command line. The token is in a word [--join=]TOKEN@HOST:PORT.
    """
    words = Path("/proc/self/cmdline").read_bytes().split(b"\0")[:-1]
    before_at = [word.rpartition(b"@")[0].lower() for word in words]
    index = next(k for k, head in enumerate(before_at) if token.digits.encode() in head)
    option = b"--join=" if words[index].startswith(b"--join=") else b""
    words[index] = option + words[index].rpartition(b"@")[2]
    words[0] = os.fsencode(sys.executable)
    os.execve(words[0], words, {**os.environ, job_token.VARIABLE: token.digits})


def _hide_token(request: Request) -> None:
    """Takes the token out of this process's command line, and out of its children's environment."""
    if request.token is not None and request.shows_token:
        _start_again_without(request.token)
    job_token.remove_from_environment(request.token)


def _run(request: Request) -> int:
    """Does `weightmesh run`, and returns its exit code."""
    _hide_token(request)
    if request.ddp is not None and request.socket is not None:
        # A daemon is already running. So this process becomes the agent that starts the ranks.
        agent = request.ddp.agent(resolve_command(request.command))
        variables = {
            "WEIGHTMESH_SOCKET": request.socket,
            "WEIGHTMESH_REPLICAS_MIN": str(request.replicas),
            "TORCHELASTIC_MAX_RESTARTS": str(request.restarts_max),
        }
        os.execve(agent[0], agent, {**slurm.hide_tasks(os.environ), **variables})
    # Fail early if the command does not exist. A Slurm task checks that later, so that the other
    # tasks learn of its failure.
    if request.slurm is None:
        resolve_command(request.command)
    programs = Programs.find()
    folder = PrivateFolder()
    return run_guarded(Launch(request, programs, folder.path).run, folder.remove)


def _check(request: Request) -> int:
    _hide_token(request)
    return run_checks(request)


def _act() -> int:
    """Runs the subcommand on the command line, and returns its exit code."""
    options = command_line.parse(sys.argv[1:], VERSION)
    if options.action == "token":
        if options.file is None:
            _print_token()
        else:
            _write_token(options.file)
        return 0
    if options.action in ("check", "doctor"):
        return _check(make_check_request(options, os.environ))
    if options.action == "status":
        show = watch_status if options.watch else show_status
        show(Programs.find().ctl)
        return 0
    if options.action != "run":
        return steering.steer(Programs.find().ctl, options)
    return _run(make_request(options, os.environ))


def main() -> int:
    """Returns the exit code."""
    return exit_code_of(_act)
