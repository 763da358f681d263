"""Tests that another user of the machine cannot pass for a rank of `--ranks` or `--ddp`."""

import sys
import unittest

from shared_machines import Place, SharedMachines

OWNER, STRANGER = Place(0, "root"), Place(0, "stranger")
RUN = sys.executable, "-m", "weightmesh", "run"
# Each rank prints the ports on which it listens, and goes on when the file `go` exists.
RANK = """
import glob, os, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
own = {os.path.realpath(link).rpartition("/")[2] for link in glob.glob("/proc/self/fd/*")}
rows = [line.split() for name in glob.glob("/proc/net/tcp*") for line in open(name)]
ports = [int(row[1][-4:], 16) for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in own]
print(f"rank {dist.get_rank()} listens on {ports}", file=sys.stderr)
while not os.path.exists("go"):
    time.sleep(0.05)
dist.all_reduce(count := torch.ones(1), group=dist.new_group([0, 1]))
print(f"sum {int(count)}", file=sys.stderr)
dist.destroy_process_group()
"""
# Prints for each port whether it has closed the connection, without having been sent a byte.
CALLER = """
import socket, sys
for port in sys.argv[1:]:
    try:
        closed = not socket.create_connection(("127.0.0.1", port), 20).recv(1)
    except TimeoutError:
        closed = False
    print("closed" if closed else "open")
"""
# Opens the store's port before rank 0 has, and prints what the first caller sends.
LURE = """
import socket, sys
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
print("listening", file=sys.stderr)
try:
    print("got", listener.accept()[0].recv(100), file=sys.stderr)
except ConnectionResetError:
    print("got", b"", file=sys.stderr)
"""
# Only rank 1 goes on, so that rank 0 does not end the job first.
LURED_RANK = """
import os, sys, time, torch.distributed as dist
print("store at %s ." % os.environ["MASTER_PORT"], file=sys.stderr)
while not os.path.exists("go") or os.environ["RANK"] == "0":
    time.sleep(0.05)
dist.init_process_group("gloo")
"""


class Ranks(SharedMachines):
    def launch(self, script, *options):
        folder = self.home(OWNER)
        launch = self.start(OWNER, *RUN, *options, "--", sys.executable, "-c", script, cwd=folder)
        return launch, folder / "go"

    def test_the_ports_admit_only_their_own_user(self):
        for options in ("--ranks", "--local=2"), ("--ddp", "--nproc-per-node=2"):
            with self.subTest(options):
                launch, go = self.launch(RANK, *options)
                lists = [launch.says(rf"rank {k} listens on \[(.+)\]")[1] for k in range(2)]
                ports = ", ".join(lists).split(", ")
                answers = self.output(STRANGER, "/usr/bin/python3", "-c", CALLER, *ports)
                self.assertEqual(set(answers.split()), {"closed"})
                go.touch()
                self.assertEqual(launch.wait(), 0, launch)
                self.assertEqual(launch.errors().count("sum 2"), 2)

    def test_a_rank_tells_nothing_to_a_store_of_another_user(self):
        launch, go = self.launch(LURED_RANK, "--ranks", "--local=2")
        port = launch.says(r"store at (\d+) \.")[1]
        lure = self.start(STRANGER, "/usr/bin/python3", "-c", LURE, port)
        lure.says("listening")
        go.touch()
        self.assertEqual(lure.says("got (.*)\n")[1], "b''")


class RanksInASandbox(Ranks):
    has_sock_diag = False


if __name__ == "__main__":
    unittest.main()
