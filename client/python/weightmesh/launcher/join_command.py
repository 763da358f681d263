"""What another machine must repeat of the first machine's `weightmesh run` to take part in its job.

That is the user's command, and those options and environment variables that hold for the whole job.
Settings of one machine, such as its address, site or network device, are left out. invitation.py
adds the token.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from .._base import regime
from .._base.secrets import without_command_secrets
from .arguments.job_token import Token
from .arguments.request import Request
from .host.addresses import Address
from .invitation import TokenHandover

VARIABLES = "WEIGHTMESH_RUN_ID", regime.VARIABLE
# Two daemons must agree on these, or they have no path in common or different timeouts.
_DAEMON_OPTIONS = {
    "--detection-target-ms",
    "--equal-shares",
    "--insecure-tcp-weights",
    "--paths",
    "--require-encryption",
    "--sync-interval-ms",
    "--transport",
    "--trusted-fabric",
}


def describe(
    request: Request,
    address: Address,
    token: Token,
    handover: TokenHandover,
    environment: Mapping[str, str],
) -> str:
    """The message with the command that joins the first machine at `address`."""
    hidden = without_command_secrets(request.command)
    command = [word.replace(token.digits, "***") for word in hidden]
    advice = handover.advice + ("" if command == request.command else "; fill in the ***")
    variables = {name: environment[name] for name in VARIABLES if environment.get(name)}
    words = ["--join", str(address), *_options(request), *command]
    return f"on each other machine ({advice}):\n\n    {handover.command('run', words, variables)}\n"


def _options(request: Request) -> list[str]:
    options = []
    if request.local > 1:
        options += ["--local", str(request.local)]
    if request.ddp:
        options += request.ddp.options()
        if 0 < request.ddp.nnodes_min < (request.replicas or 0):
            options += ["--nnodes", f"{request.ddp.nnodes_min}:{request.replicas}"]
    if request.ranks:
        options.append("--ranks")
    if request.restarts_max > 0:
        options += ["--max-restarts", str(request.restarts_max)]
    if request.trusted_fabric:
        options.append("--trusted-fabric")
    if request.regime:
        options += ["--regime", request.regime]
    return options + _shared_daemon_options(request.daemon_options)


def _shared_daemon_options(words: Sequence[str]) -> list[str]:
    options, is_shared = [], False
    for word in words:
        if word.startswith("-"):  # any other word is a value of the option before it
            is_shared = word.partition("=")[0] in _DAEMON_OPTIONS
        if is_shared:
            options.append(f"--daemon-option={word}")
    return options
