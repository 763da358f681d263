"""The command `weightmesh check`, which tests a machine before the user spends GPU time on it.

The checks cover the GPUs, NCCL and the network paths, and optionally the link to a second machine.
This module prepares their settings, lets scheduler.py run them in worker processes, and prints the
report. The report is meant to be pasted into a bug report, so secrets and host names are removed.

With two machines, the first runs `check --serve`, and the second joins it with a shared secret, the
*token*, as for `weightmesh run`.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import time
from pathlib import Path

from .._base.messages import say
from .._base.secrets import without_url_secrets
from ..launcher import invitation
from ..launcher.arguments.job_token import Token
from ..launcher.arguments.request import Request
from ..launcher.host import addresses
from ..launcher.host.addresses import Address
from ..launcher.host.folder import PrivateFolder
from ..launcher.node import ports
from . import scheduler
from .groups import Settings
from .results import FAILED, Report, render

# The command promises two minutes. The rest is for starting Python and ending the workers.
_SECONDS_MAX = 110
# What the checks of the link get once the second machine has come, also after a long wait for it.
_LINK_SECONDS = 50
_DETAIL_CHARACTERS_MAX = 600  # of one result in the report; an error may quote a whole log


def run_checks(request: Request) -> int:
    """Returns the exit code. `request` describes the machines as it would for `weightmesh run`."""
    began = time.monotonic()
    for number in signal.SIGTERM, signal.SIGHUP:  # treat these like Ctrl-C, which prints a report
        signal.signal(number, signal.default_int_handler)
    settings = _make_settings(request)
    seconds = max(_SECONDS_MAX, settings.join_seconds + _LINK_SECONDS)
    folder = PrivateFolder()
    with contextlib.ExitStack() as clean_up:
        clean_up.callback(folder.remove)
        if request.is_open and not request.members:
            _invite(request, settings, folder.path, clean_up)
        settings.write(folder.path)
        report, was_interrupted = scheduler.run_all(folder.path, began + seconds)
    print(f"\n{render(_without_secrets(report, settings), time.monotonic() - began)}", flush=True)
    if was_interrupted:
        return 128 + signal.SIGINT
    return 1 if any(result.outcome == FAILED for result in report.results) else 0


def _make_settings(request: Request) -> Settings:
    """With a second machine it also chooses our address."""
    token = request.token or Token.draw()
    settings = Settings(token.digits, request.daemon_options)
    if not request.is_open:
        return settings
    hosts = ports.choose_hosts(request, addresses.address_towards(request.members))
    port = next(ports.ports_to_try(request, hosts, token, former=0))
    public_port = request.address.port if request.address and request.address.port else port
    advertise = Address(hosts.advertised, public_port)
    if not request.members and (reach := ports.describe_reach(request, hosts)):
        say(reach)
    return settings._replace(
        has_second_machine=True,
        seed=str(request.members[0]) if request.members else "",
        listen=str(Address(hosts.listen, port)),
        advertise=str(advertise),
        join_seconds=request.join_seconds,
    )


def _invite(
    request: Request, settings: Settings, folder: Path, clean_up: contextlib.ExitStack
) -> None:
    """Prints the command for the second machine. A new token's file lasts until `clean_up`."""
    if request.token is not None:
        handover = invitation.of_known_token(request.token_file)
    else:
        handover = invitation.of_new_token(Token(settings.token, "the settings"), folder)
        if handover.file is not None:
            clean_up.callback(Path(handover.file).unlink, missing_ok=True)
    line = handover.command("check", ["--join", settings.advertise])
    seconds = request.join_seconds
    say(f"run this on the second machine within {seconds} s ({handover.advice}):\n\n    {line}\n")


def _without_secrets(report: Report, settings: Settings) -> Report:
    """The report without the token, passwords in URLs, addresses, the host's name or the user's."""
    replacements = {settings.token: "***", os.path.expanduser("~") + "/": "~/"}
    for address, role in (settings.seed, "OTHER-HOST"), (settings.advertise, "THIS-HOST"):
        if address:
            replacements[addresses.parse_address(address, 0).host] = role
    replacements[socket.gethostname()] = "THIS-HOST"
    # A very short host name, such as "a", would also match ordinary words.
    replacements = {old: new for old, new in replacements.items() if len(old) > 3}

    def clean(text: str) -> str:
        text = without_url_secrets(text)
        for old, new in replacements.items():
            end = "" if old.endswith("/") else r"(?!\w)"  # replace only whole words
            text = re.sub(rf"(?<!\w){re.escape(old)}{end}", new, text)
        text = "".join(character if character.isprintable() else " " for character in text)
        return text[:_DETAIL_CHARACTERS_MAX]

    results = [result._replace(detail=clean(result.detail)) for result in report.results]
    return report._replace(results=results)
