"""Appends every frame on the interface "wire" to the file that is its argument."""

import socket
import sys

EVERY_PROTOCOL = socket.htons(3)  # ETH_P_ALL
FRAME_BYTES_MAX = 1 << 17  # a veth pair does not split TCP's large segments

with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, EVERY_PROTOCOL) as wire:
    wire.bind(("wire", 0))
    with open(sys.argv[1], "ab", buffering=0) as file:
        print("captures", file=sys.stderr, flush=True)
        while True:
            file.write(wire.recv(FRAME_BYTES_MAX))
