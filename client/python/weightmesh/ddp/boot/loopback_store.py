"""Keeps the rendezvous of `weightmesh run --ranks` on loopback.

In init_process_group, rank 0 starts PyTorch's TCPStore. That listens on all interfaces whatever
MASTER_ADDR says, and any host that connects can read and change what the ranks tell each other. All
these ranks are on one machine, so this hook starts the server on a loopback socket first. PyTorch
then shares that server, because it keeps one for each port.

sitecustomize.py loads this file without its package, so it must have no relative imports.
"""

from __future__ import annotations

import functools
import os
import socket
import sys
from types import ModuleType
from typing import Any

_LOOPBACK = "127.0.0.1"


def install(torch: ModuleType) -> None:
    rendezvous: Any = sys.modules.get("torch.distributed.rendezvous")
    if rendezvous is None:
        return
    create = rendezvous._create_c10d_store

    @functools.wraps(create)
    def create_on_loopback(host: str, port: int, rank: int, *more: Any, **named: Any) -> Any:
        is_ours = (host, str(port)) == (_LOOPBACK, os.environ["WEIGHTMESH_STORE_PORT"])
        server = _serve(torch, port) if is_ours and rank == 0 else None
        store = create(host, port, rank, *more, **named)
        del server  # only now does `store` keep the server alive
        return store

    rendezvous._create_c10d_store = create_on_loopback


def _serve(torch: ModuleType, port: int) -> object:
    """Returns a store that listens on loopback, or None if an earlier one still has the port."""
    try:
        listener = socket.create_server((_LOOPBACK, port))
    except OSError:
        return None
    return torch.distributed.TCPStore(
        _LOOPBACK,
        port,
        is_master=True,
        wait_for_workers=False,
        multi_tenant=True,
        master_listen_fd=listener.detach(),
        use_libuv=torch.__version__ >= (2, 8),  # before that, libuv's server cannot take a socket
    )
