"""Finds the job's settings in a command that has its own launcher: torchrun or accelerate.

In `weightmesh run --ddp accelerate launch --num_machines 2 train.py`, weightmesh must connect the
machines before accelerate starts. So it reads their number, rank and address from that command, and
from accelerate's configuration file, and turns them into flags of its own.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from collections.abc import Sequence

from .torchrun_flags import picks_first_machine

# The first words of such a command, after those of the Python interpreter.
_TORCHRUN = ["torchrun"], ["-m", "torch.distributed.run"], ["-m", "torch.distributed.launch"]
_ACCELERATE = ["accelerate", "launch"], ["accelerate-launch"], ["-m", "accelerate.commands.launch"]
# The settings that weightmesh needs, by torchrun's names.
_OF_MACHINE = "nproc_per_node", "max_restarts"
_OF_RENDEZVOUS = "nnodes", "node_rank", "rdzv_endpoint", "master_addr", "master_port", "local_addr"
_TORCHRUN_NAME_OF = {
    "num_machines": "nnodes",
    "machine_rank": "node_rank",
    "main_process_ip": "master_addr",
    "main_process_port": "master_port",
}
# A top-level line of YAML with a single word as its value, perhaps in quotes. The package has no
# dependencies, and these settings need no more of YAML.
_YAML_SETTING = re.compile(r"""^(\w+): +["']?([^\s"'#]+)""", re.MULTILINE)


def find(command: Sequence[str], has_join: bool, has_master_addr: bool) -> list[str]:
    """Returns flags such as "--nnodes=2", or none for a command without a known launcher.

    The rendezvous flags are dropped if the job has one machine, or if --join names another address.
    `has_master_addr` says that weightmesh has got that flag itself, which then wins.
    """
    words = [*map(os.path.basename, command[:1]), *command[1:]]
    if words and words[0].startswith("python"):
        del words[0]
        while words and re.fullmatch("-[BOsu]+", words[0]):  # the interpreter's usual switches
            del words[0]
    head = next((each for each in _TORCHRUN + _ACCELERATE if words[: len(each)] == each), None)
    if head is None:
        return []
    settings = _read_flags(words[len(head) :])
    if head in _ACCELERATE:
        settings = _translate_accelerate(settings)
    is_picked = picks_first_machine(settings.get("rdzv_backend"), settings.get("rdzv_conf"))
    if is_picked and "rdzv_endpoint" in settings and settings.get("node_rank") == "0":
        del settings["node_rank"]
    if has_master_addr:
        settings.pop("rdzv_endpoint", None)
    needs_rendezvous = settings.get("nnodes", "1") not in ("1", "1:1") and not has_join
    wanted = _OF_MACHINE + _OF_RENDEZVOUS if needs_rendezvous else _OF_MACHINE
    return [f"--{name.replace('_', '-')}={settings[name]}" for name in wanted if name in settings]


def _read_flags(words: list[str]) -> dict[str, str]:
    """Consumes the flags before the script. Returns their values, by names with underscores."""
    flags = {}
    while words and words[0].startswith("-") and words[0] not in ("-m", "--module"):
        flag, has_value, value = words.pop(0).partition("=")
        # The next word is this flag's value, unless it is another flag or the script.
        if not has_value and words and not (words[0].startswith("-") or words[0].endswith(".py")):
            value = words.pop(0)
        flags[flag.lstrip("-").replace("-", "_")] = value
    return flags


def _translate_accelerate(flags: dict[str, str]) -> dict[str, str]:
    """Completes accelerate's flags from its configuration file, and gives them torchrun's names."""
    given = {**_read_config(flags.get("config_file")), **flags}
    settings = {_TORCHRUN_NAME_OF.get(name, name): value for name, value in given.items()}
    # All machines may have a file that says rank 0, if a scheduler or the rendezvous assigns ranks.
    if "machine_rank" not in flags and settings.get("node_rank") == "0":
        del settings["node_rank"]
    if settings.get("rdzv_backend", "static") != "static" and "master_addr" in settings:
        parts = [settings.pop(name) for name in ("master_addr", "master_port") if name in settings]
        settings["rdzv_endpoint"] = ":".join(parts)
    return settings


def _read_config(path: str | None) -> dict[str, str]:
    """The settings in that file of accelerate, or in its default file."""
    if not path:
        cache = os.environ.get("XDG_CACHE_HOME", "~/.cache")
        home = os.path.expanduser(os.environ.get("HF_HOME", f"{cache}/huggingface"))
        path = f"{home}/accelerate/default_config.yaml"
    try:
        text = Path(path).read_text(encoding="utf-8-sig")
        if text.lstrip().startswith("{"):  # accelerate also writes JSON into files named .yaml
            return {name: str(x) for name, x in json.loads(text).items() if x is not None}
    except (OSError, ValueError):  # accelerate itself reports a missing or broken file
        return {}
    return {name: x for name, x in _YAML_SETTING.findall(text) if x not in ("null", "~")}
