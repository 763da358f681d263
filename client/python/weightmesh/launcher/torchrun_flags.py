"""Lets `weightmesh run --ddp` accept the flags of torchrun and `accelerate launch`.

Flags that describe the job, such as --master-addr, are translated into the launcher's own options.
Flags that have no meaning here are accepted and ignored, with a message that says why.
"""

from __future__ import annotations

import argparse
import os
import socket
from typing import Sequence

from .addresses import CONTROL_PORT, Address, is_loopback, parse_address, try_port
from .messages import say

_RENDEZVOUS = "the token identifies the job, and its daemons find each other"
_OUTPUT = "all ranks write to the launcher's own output"
_SUPERVISION = "weightmesh starts and watches the ranks in its own way"
# The flags that have no meaning here, and why.
_IGNORED = {
    **dict.fromkeys(["rdzv_backend", "rdzv_id", "rdzv_conf"], _RENDEZVOUS),
    **dict.fromkeys(["log_dir", "redirects", "tee", "local_ranks_filter", "logs_specs"], _OUTPUT),
    **dict.fromkeys(["duplicate_stdout_filters", "duplicate_stderr_filters"], _OUTPUT),
    **dict.fromkeys(["log_line_prefix_template", "event_log_handler"], _OUTPUT),
    **dict.fromkeys(["monitor_interval", "start_method", "role", "run_path"], _SUPERVISION),
    **dict.fromkeys(["signals_to_handle", "shutdown_timeout", "numa_binding"], _SUPERVISION),
    "exit_barrier_timeout": _SUPERVISION,
    "virtual_local_rank": "each rank sees all GPUs, and must choose its own by LOCAL_RANK",
}
_ENDPOINT = "rdzv_endpoint", "master_addr", "master_port"
_FLAGS = *_ENDPOINT, "local_addr", "standalone", "no_python", *_IGNORED
_SWITCHES = "standalone", "no_python", "run_path", "virtual_local_rank"  # flags without a value
_SHORT = {"redirects": ["-r"], "tee": ["-t"]}
# The flags of a launcher within our command that concern the whole job, with torchrun's names.
_OF_JOB = {
    **{name: name for name in (*_ENDPOINT, "nnodes", "node_rank", "max_restarts", "local_addr")},
    "nproc_per_node": "nproc_per_node",
    "num_machines": "nnodes",
    "machine_rank": "node_rank",
    "main_process_ip": "master_addr",
    "main_process_port": "master_port",
}
_LAUNCHERS = (
    ["torchrun"],
    ["accelerate", "launch"],
    ["accelerate-launch"],
    *(["-m", f"torch.distributed.{name}"] for name in ("run", "launch")),
    ["-m", "accelerate.commands.launch"],
)


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def add_options(run: argparse.ArgumentParser) -> None:
    """Adds torchrun's flags, with dashes and with underscores, but hides them from --help."""
    for name in _FLAGS:
        spellings = dict.fromkeys([_flag(name), f"--{name}", *_SHORT.get(name, ())])
        action = "store_true" if name in _SWITCHES else "store"
        run.add_argument(*spellings, action=action, default=None, help=argparse.SUPPRESS)


def of_inner_launcher(command: Sequence[str], has_join: bool) -> list[str]:
    """Extracts the job's flags from a command such as `torchrun --nnodes 2 train.py`.

    Its rendezvous flags are dropped if the job has one machine, or if --join names another address.
    """
    words = [*map(os.path.basename, command[:1]), *command[1:]]
    words = words[1:] if words and words[0].startswith("python") else words
    head = next((each for each in _LAUNCHERS if words[: len(each)] == each), words)
    found, rest = {}, words[len(head) :]
    while rest and rest[0].startswith("-") and rest[0] not in ("-m", "--module"):
        flag, has_value, value = rest.pop(0).partition("=")
        if not has_value and rest and not rest[0].startswith("-") and not rest[0].endswith(".py"):
            value = rest.pop(0)
        if name := _OF_JOB.get(flag.lstrip("-").replace("-", "_")):
            found[name] = value
    meets = found.get("nnodes", "1") not in ("1", "1:1") and not has_join
    kept = found if meets else found.keys() & {"nproc_per_node", "max_restarts"}
    return [f"{_flag(name)}={found[name]}" for name in kept]


def translate(options: argparse.Namespace, has_scheduler: bool) -> None:
    """Applies torchrun's flags to `options`, in place. Raises ValueError for a contradiction."""
    given = [name for name in _FLAGS if getattr(options, name) is not None]
    if given and not options.ddp:
        raise ValueError(f"{_flag(given[0])} is for a torchrun script: add --ddp")
    ignored = dict(_IGNORED)
    if options.standalone:
        if (options.replicas or 1) > options.local or options.join is not None:
            raise ValueError("--standalone is for one machine: omit it, or --nnodes and --join")
        options.replicas = None
    if has_scheduler or options.join is not None or options.socket is not None:
        ignored.update(dict.fromkeys(_ENDPOINT, _RENDEZVOUS))
    elif (options.replicas or 1) <= options.local:
        ignored.update(dict.fromkeys([*_ENDPOINT, "local_addr"], "the job has only this machine"))
    elif options.rdzv_endpoint or options.master_addr or options.master_port:
        _meet_at(_read_endpoint(options), options)
    if "local_addr" not in ignored:
        options.address = options.address or options.local_addr
    for reason in dict.fromkeys(ignored[name] for name in given if name in ignored):
        flags = ", ".join(_flag(name) for name in given if ignored.get(name) == reason)
        say(f"ignoring {flags}, because {reason}")


def _read_endpoint(options: argparse.Namespace) -> Address:
    host = options.master_addr or "localhost"
    host = f"[{host}]" if host.count(":") > 1 and not host.startswith("[") else host
    text = options.rdzv_endpoint or f"{host}:{options.master_port or CONTROL_PORT}"
    try:
        return parse_address(text, CONTROL_PORT)
    except ValueError as error:
        flags = "--rdzv-endpoint" if options.rdzv_endpoint else "--master-addr or --master-port"
        raise ValueError(f"{flags} is wrong: {error}") from None


def _meet_at(endpoint: Address, options: argparse.Namespace) -> None:
    """Makes this launch open the job or join it. The first daemon listens on the `endpoint`."""
    if options.rdzv_endpoint and options.node_rank is None:
        is_first = bool(try_port(endpoint.host, 0)) and _claim(endpoint.port)
    else:
        is_first = not options.node_rank
    if not is_first:
        options.join = str(endpoint)
        return
    options.port = endpoint.port if options.port is None else options.port
    has_host = options.rdzv_endpoint or options.master_addr
    if has_host and not (options.address or options.local_addr) and _has_one_meaning(endpoint.host):
        options.address = str(endpoint)


def _has_one_meaning(host: str) -> bool:
    """False for a name that resolves to loopback only here, as a host's own does on Debian."""
    try:
        return is_loopback(host) or not is_loopback(str(socket.getaddrinfo(host, 0)[0][4][0]))
    except OSError:
        return False


def _claim(port: int) -> bool:
    """Takes a lock for this port, which lasts until we exit. Only one local launch gets it."""
    with socket.socket(socket.AF_UNIX) as lock:
        try:
            lock.bind(f"\0weightmesh-endpoint-{port}")
        except OSError:
            return False
        lock.detach()
    return True
