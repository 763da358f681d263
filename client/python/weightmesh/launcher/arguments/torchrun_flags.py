"""Lets `weightmesh run --ddp` accept the flags of torchrun.

A user should be able to replace `torchrun` by `weightmesh run --ddp`, and keep the rest of the
line. But weightmesh has no rendezvous server: one machine *opens* the job, and the others *join* it
with --join and a shared secret, the token. So request.py passes the options through this
module:

- Flags that describe the job, such as --master-addr, become the launcher's own options.
- Flags that have no meaning here are accepted and ignored, with a message that says why.

Like torchrun, it also takes each flag from a variable such as PET_NNODES, as Kubeflow sets them.

`add_options` comes before the parsing, and `translate` after it. In `options`, `replicas` is
--nnodes, and `local` is the number of nodes that this launch simulates on its machine.
"""

from __future__ import annotations

import argparse
import re
import socket
from collections.abc import Mapping

from ..._base.messages import say
from ..host.addresses import CONTROL_PORT, Address, is_loopback, parse_address, try_port

# Reasons for ignoring a flag, which complete "ignoring FLAG, because ...".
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
_ENDPOINT = "rdzv_endpoint", "master_addr", "master_port"  # these say where the machines meet
_FLAGS = *_ENDPOINT, "local_addr", "standalone", "no_python", *_IGNORED
_SWITCHES = "standalone", "no_python", "run_path", "virtual_local_rank"  # flags without a value
_SHARED = "nnodes", "nproc_per_node", "node_rank", "max_restarts"  # the launcher has these, too
_SHORT = {"redirects": ["-r"], "tee": ["-t"]}


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def _variable(name: str) -> str:
    return f"PET_{name.upper()}"


def read_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """By variable, the word that stands for it on the command line."""
    values = {name: environment.get(_variable(name), "") for name in (*_SHARED, *_FLAGS)}
    return {
        _variable(name): _flag(name) if name in _SWITCHES else f"{_flag(name)}={value}"
        for name, value in values.items()
        if value and not (name in _SWITCHES and value == "0")
    }


def picks_first_machine(backend: str | None, configuration: str | None) -> bool:
    """Whether the rendezvous ignores --node-rank 0, which all machines may then have.

    The machine that owns the endpoint comes first. Behind a NAT, `is_host` must tell it so.
    """
    is_host = re.search(r"\bis_host *= *(1|t|y)", configuration or "", re.IGNORECASE)
    return backend not in (None, "static") and not is_host


def add_options(run: argparse.ArgumentParser) -> None:
    """Adds torchrun's flags, with dashes and with underscores, but hides them from --help."""
    for name in _FLAGS:
        spellings = dict.fromkeys([_flag(name), f"--{name}", *_SHORT.get(name, ())])
        action = "store_true" if name in _SWITCHES else "store"
        run.add_argument(*spellings, action=action, default=None, help=argparse.SUPPRESS)
    run.set_defaults(variables=())  # those of `read_variables`


def translate(options: argparse.Namespace, has_scheduler: bool) -> None:
    """Applies torchrun's flags to `options`, in place. Raises ValueError for a contradiction."""
    given = [name for name in _FLAGS if getattr(options, name) is not None]
    if given and not options.ddp:
        raise ValueError(f"{_flag(given[0])} is for a torchrun script: add --ddp")
    given = [name for name in given if _variable(name) not in options.variables]
    ignored = dict(_IGNORED)
    is_picked = picks_first_machine(options.rdzv_backend, options.rdzv_conf)
    if options.rdzv_endpoint and is_picked and options.node_rank == 0:
        options.node_rank = None
    if options.standalone:
        if (options.replicas or 1) > options.local or options.join is not None:
            raise ValueError("--standalone is for one machine: omit it, or --nnodes and --join")
        options.replicas = None
    # Slurm, --join or a running daemon already says how the machines find each other.
    if has_scheduler or options.join is not None or options.socket is not None:
        ignored.update(dict.fromkeys(_ENDPOINT, _RENDEZVOUS))
    elif (options.replicas or 1) <= options.local:
        ignored.update(dict.fromkeys([*_ENDPOINT, "local_addr"], "the job has only this machine"))
    elif options.rdzv_endpoint or options.master_addr or options.master_port:
        _meet_at(_read_endpoint(options), options)
    if "local_addr" not in ignored:
        options.address = options.address or options.local_addr
    # One message for each reason, with all flags to which it applies.
    for reason in dict.fromkeys(ignored[name] for name in given if name in ignored):
        flags = ", ".join(_flag(name) for name in given if ignored.get(name) == reason)
        say(f"ignoring {flags}, because {reason}")


def _read_endpoint(options: argparse.Namespace) -> Address:
    """The address in --rdzv-endpoint, or else in --master-addr and --master-port."""
    host = options.master_addr or "localhost"
    if host.count(":") > 1 and not host.startswith("["):  # a bare IPv6 address
        host = f"[{host}]"
    text = options.rdzv_endpoint or f"{host}:{options.master_port or CONTROL_PORT}"
    try:
        return parse_address(text, CONTROL_PORT)
    except ValueError as error:
        flags = "--rdzv-endpoint" if options.rdzv_endpoint else "--master-addr or --master-port"
        raise ValueError(f"{flags} is wrong: {error}") from None


def _meet_at(endpoint: Address, options: argparse.Namespace) -> None:
    """Makes this launch open the job or join it. The first daemon listens on the `endpoint`."""
    if options.rdzv_endpoint and options.node_rank is None:
        # All machines have the same command line. The one that owns the address, and so can bind to
        # it, opens the job.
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
    """Whether other machines understand `host` as this one does, so that it can be advertised.

    That is not so for a name that resolves to loopback only here, as a host's own does on Debian.
    """
    try:
        if is_loopback(host):
            return True
        *_, socket_address = socket.getaddrinfo(host, 0)[0]
        return not is_loopback(str(socket_address[0]))
    except OSError:
        return False


def _claim(port: int) -> bool:
    """Takes a lock for this port, which lasts until we exit. Only one local launch gets it."""
    with socket.socket(socket.AF_UNIX) as lock:
        try:
            lock.bind(f"\0weightmesh-endpoint-{port}")  # an abstract socket, which leaves no file
        except OSError:
            return False
        lock.detach()  # keeps the descriptor open
    return True
