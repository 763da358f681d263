"""Cable: the Ethernet link between the two QEMU machines of the RDMA tests.

It relays their frames, and classifies each as TCP or as RDMA (RoCE). From its byte counts a test
can prove which way the weights took. A test can also make it drop packets of chosen kinds.
"""

from __future__ import annotations

import socket
import struct
import threading
from collections import Counter
from typing import Callable

ROCE_PORT = 4791
# Operation codes of a reliable connection, from InfiniBand's specification.
READ_REQUEST = 12
READ_MIDDLE = 14
READ_RESPONSES = (13, READ_MIDDLE, 15, 16)


def kind_and_payload(frame: bytes) -> tuple[str, int]:
    """Returns a frame's kind and its payload's size.

    The kind is "tcp", "read request", "read response", "other rdma" or "other".
    """
    (ether_type,) = struct.unpack_from("!H", frame, 12)
    if ether_type == 0x8100:  # a VLAN's tag
        return kind_and_payload(frame[:12] + frame[16:])
    if ether_type == 0x0800:
        protocol, packet = frame[23], frame[14 + 4 * (frame[14] & 15) :]
    elif ether_type == 0x86DD:
        protocol, packet = frame[20], frame[54:]
    else:
        return "other", 0
    if protocol == socket.IPPROTO_TCP:
        return "tcp", len(packet) - 4 * (packet[12] >> 4)
    if protocol != socket.IPPROTO_UDP or struct.unpack_from("!H", packet, 2)[0] != ROCE_PORT:
        return "other", 0
    operation = packet[8]
    payload = len(packet) - 8 - 12 - 4  # the headers of UDP and the transport, and a checksum
    if operation in READ_RESPONSES:
        return "read response", payload - (0 if operation == READ_MIDDLE else 4)
    return "read request" if operation == READ_REQUEST else "other rdma", payload


class Cable:
    """Give each of `plugs` to one QEMU. A packet is dropped if loses(kind) returns true."""

    def __init__(self) -> None:
        self.loses: Callable[[str], bool] = lambda kind: False
        self.bytes: Counter[str] = Counter()  # the payload that has arrived, by kind
        self.lost: Counter[str] = Counter()  # packets, by kind
        self._lock = threading.Lock()
        first, second = socket.socketpair(), socket.socketpair()
        self.plugs = (first[0], second[0])
        for ends in ((first[1], second[1]), (second[1], first[1])):
            threading.Thread(target=self._carry, args=ends, daemon=True).start()

    def reset(self) -> None:
        with self._lock:
            self.loses = lambda kind: False
            self.bytes.clear()
            self.lost.clear()

    def lose_rdma(self) -> None:
        self.loses = lambda kind: kind not in ("tcp", "other")

    def _carry(self, source: socket.socket, sink: socket.socket) -> None:
        stream = source.makefile("rb")
        try:
            while len(prefix := stream.read(4)) == 4:
                frame = stream.read(int.from_bytes(prefix, "big"))
                kind, payload = kind_and_payload(frame)
                with self._lock:
                    if self.loses(kind):
                        self.lost[kind] += 1
                        continue
                    self.bytes[kind] += payload
                sink.sendall(prefix + frame)
        except ConnectionError:
            pass  # a machine was turned off
