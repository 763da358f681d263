"""Machine: a QEMU virtual machine with software RDMA (Soft-RoCE), for tests without an RDMA card.

Its only network is the socket `plug`, one end of a Cable (cable.py) to the other machine.
"""

from __future__ import annotations

import socket
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "vm"))
from virtual_machine import Process, VirtualMachine, wait_for  # noqa: E402

__all__ = ["Machine", "Process", "wait_for"]

# Soft-RoCE asks for crc32_generic only when it makes a device.
MODULES = ("virtio_net", "crc32_generic", "rdma_rxe", "ib_uverbs", "8021q")


class Machine(VirtualMachine):
    """After set_up its eth0 has the address `ip` and the RDMA device rxe0."""

    def __init__(self, number: int, folder: Path, plug: socket.socket) -> None:
        self.ip = f"192.0.2.{number}"
        card = f"virtio-net-pci,netdev=cable,romfile=,mac=02:00:00:00:00:0{number}"
        hardware = ["-m", "2048", "-netdev", f"socket,id=cable,fd={plug.fileno()}", "-device", card]
        super().__init__(number, folder, MODULES, hardware, [plug.fileno()])
        plug.close()

    def set_up(self) -> None:
        self.wait_for_boot()
        self.run(
            f"ip address add {self.ip}/24 dev eth0 && ip link set eth0 mtu 4200 up && "
            "rdma link add rxe0 type rxe netdev eth0 && chmod 666 /dev/infiniband/uverbs0"
        )
