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
ETHER_TYPE_VLAN = 0x8100
ETHER_TYPE_IPV4 = 0x0800
ETHER_TYPE_IPV6 = 0x86DD
# The sizes of a frame's parts.
ETHERNET_BYTES = 14
IPV6_BYTES = 40
UDP_BYTES = 8
TRANSPORT_BYTES = 12  # InfiniBand's base transport header, which begins with the operation code
ACKNOWLEDGE_BYTES = 4  # a further header in all read responses but the middle ones
CHECKSUM_BYTES = 4
# Operation codes of a reliable connection, from InfiniBand's specification.
READ_REQUEST = 12
READ_MIDDLE = 14
READ_RESPONSES = (13, READ_MIDDLE, 15, 16)


def kind_and_payload(frame: bytes) -> tuple[str, int]:
    """Returns a frame's kind and its payload's size.

    The kind is "tcp", "read request", "read response", "other rdma" or "other".
    """
    (ether_type,) = struct.unpack_from("!H", frame, 12)
    if ether_type == ETHER_TYPE_VLAN:
        return kind_and_payload(frame[:12] + frame[16:])  # without the tag
    ip = frame[ETHERNET_BYTES:]
    if ether_type == ETHER_TYPE_IPV4:
        protocol = ip[9]
        header_words = ip[0] & 15
        packet = ip[4 * header_words :]
    elif ether_type == ETHER_TYPE_IPV6:
        protocol = ip[6]
        packet = ip[IPV6_BYTES:]
    else:
        return "other", 0
    if protocol == socket.IPPROTO_TCP:
        header_words = packet[12] >> 4
        return "tcp", len(packet) - 4 * header_words
    if protocol != socket.IPPROTO_UDP or struct.unpack_from("!H", packet, 2)[0] != ROCE_PORT:
        return "other", 0
    operation = packet[UDP_BYTES]
    payload = len(packet) - UDP_BYTES - TRANSPORT_BYTES - CHECKSUM_BYTES
    if operation in READ_RESPONSES:
        return "read response", payload - (0 if operation == READ_MIDDLE else ACKNOWLEDGE_BYTES)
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
