"""The command `weightmesh check`: prepares the settings, runs the checks, prints the report."""

from __future__ import annotations

import os
import re
import shlex
import signal
import socket
import time

from .._secrets import without_url_secrets
from ..launcher import addresses, ports
from ..launcher.addresses import Address
from ..launcher.command_line import Request
from ..launcher.folder import PrivateFolder
from ..launcher.job_token import Token
from ..launcher.messages import say
from . import scheduler
from .groups import Settings
from .results import FAILED, Report, render

# The command promises two minutes. The rest is for starting Python and ending the workers.
_SECONDS_MAX = 110
# What the checks of the link get once the second machine has come, also after a long wait for it.
_LINK_SECONDS = 50
_DETAIL_CHARACTERS_MAX = 600


def run_checks(request: Request) -> int:
    """Returns the exit code. `request` describes the machines as it would for `weightmesh run`."""
    began = time.monotonic()
    for number in signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, signal.default_int_handler)
    settings = _make_settings(request)
    seconds = max(_SECONDS_MAX, settings.join_seconds + _LINK_SECONDS)
    folder = PrivateFolder()
    try:
        settings.write(folder.path)
        report, was_interrupted = scheduler.run_all(folder.path, began + seconds)
    finally:
        folder.remove()
    print(f"\n{render(_without_secrets(report, settings), time.monotonic() - began)}", flush=True)
    if was_interrupted:
        return 128 + signal.SIGINT
    return int(any(result.outcome == FAILED for result in report.results))


def _make_settings(request: Request) -> Settings:
    token = request.token or Token.draw()
    settings = Settings(token.digits, request.daemon_options)
    if not request.is_open:
        return settings
    hosts = ports.choose_hosts(request, addresses.address_towards(request.members))
    port = next(ports.ports_to_try(request, hosts, token, former=0))
    advertise = Address(hosts.advertised, (request.address and request.address.port) or port)
    if not request.members:
        if reach := ports.describe_reach(request, hosts):
            say(reach)
        _print_join_line(request, token, advertise)
    return settings._replace(
        has_second_machine=True,
        seed=str(request.members[0]) if request.members else "",
        listen=str(Address(hosts.listen, port)),
        advertise=str(advertise),
        join_seconds=request.join_seconds,
    )


def _print_join_line(request: Request, token: Token, address: Address) -> None:
    """A token that the user has given may belong to a job, so only a new one is printed."""
    how = "with the same token" if request.token else "and keep the token out of bug reports"
    target = str(address) if request.token else f"{token.digits}@{address}"
    line = shlex.join(["weightmesh", "check", "--join", target])
    say(f"run this on the second machine within {request.join_seconds} s, {how}:\n\n    {line}\n")


def _without_secrets(report: Report, settings: Settings) -> Report:
    """Errors may quote the token, a proxy's URL, addresses, the host's name or the user's."""
    replacements = {settings.token: "***", os.path.expanduser("~") + "/": "~/"}
    for address, role in (settings.seed, "OTHER-HOST"), (settings.advertise, "THIS-HOST"):
        replacements[address and addresses.parse_address(address, 0).host] = role
    replacements[socket.gethostname()] = "THIS-HOST"
    replacements = {old: new for old, new in replacements.items() if len(old) > 3}  # not "a"

    def clean(text: str) -> str:
        text = without_url_secrets(text)
        for old, new in replacements.items():
            end = "" if old.endswith("/") else r"(?!\w)"
            text = re.sub(rf"(?<!\w){re.escape(old)}{end}", new, text)
        text = "".join(character if character.isprintable() else " " for character in text)
        return text[:_DETAIL_CHARACTERS_MAX]

    results = [result._replace(detail=clean(result.detail)) for result in report.results]
    return report._replace(results=results)
