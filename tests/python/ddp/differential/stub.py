"""Stands in for `python SCRIPT`: the fork server runs the script, and this process mirrors it.

Usage: python -I -S stub.py SOCKET SCRIPT [ARGUMENT]...

The server (fork_server.py) has already imported PyTorch, which saves seconds for each rank. This
process hands it the arguments, environment and standard streams, forwards signals, and ends with
the script's exit code or signal.
"""

import marshal
import os
import signal
import socket
import sys

FORWARDED = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2


def main():
    server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    server.connect(sys.argv[1])
    request = marshal.dumps((sys.argv[2:], os.getcwd(), dict(os.environ)))
    socket.send_fds(server, [request], [0, 1, 2])
    for number in FORWARDED:
        signal.signal(number, lambda number, _: server.send(bytes([number])))
    code = int(server.recv(16))
    if code < 0:
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    sys.exit(code)


if __name__ == "__main__":
    main()
