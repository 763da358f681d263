"""Starts fork_server.py, so that a job's scripts need not import PyTorch one by one."""

import pathlib
import socket
import subprocess
import sys

HERE = pathlib.Path(__file__).resolve().parent


def start_fork_server(enter_context, folder, environment, modules=()):
    """Starts the server, and returns the command prefix to use in place of `python`.

    The server also imports `modules` in advance. `enter_context` ties its life to the caller's.
    """
    address = str(folder / "forks")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address)
        listener.listen()
        server = subprocess.Popen(
            [sys.executable, "-u", "-B", HERE / "fork_server.py", str(listener.fileno()), *modules],
            env=environment,
            pass_fds=[listener.fileno()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
    enter_context(server).stdout.readline()
    return [sys.executable, "-I", "-S", HERE / "stub.py", address]
