"""Cluster: a real Slurm whose login node and compute nodes are network namespaces.

It has a key, a configuration and host names of its own, and uses no service of the system.
"""

import os
import subprocess

from launcher.launches import Launch, eventually
from machines import address

NODES = "a", "b", "c"


class Cluster:
    """`machines` has the login node and one for each of NODES. Their cores and GPUs are fake."""

    def __init__(self, machines, environment):
        self._machines = machines
        self.folder = folder = machines.folder
        self._environment = {**environment, "SLURM_CONF": f"{folder}/slurm.conf"}
        names = "login", *NODES
        hosts = [f"{address(k)} {name}" for k, name in enumerate(names)]
        self._write("hosts", "127.0.0.1 localhost", *hosts)
        self._write("slurm.conf", *self._settings())
        self._write("gres.conf", f"Name=gpu File={folder}/gpu[0-1]")
        self._write("cgroup.conf", "CgroupPlugin=cgroup/v1")  # version 2 would need systemd
        for k in range(2):
            os.mknod(folder / f"gpu{k}", 0o20600, os.stat(os.devnull).st_rdev)
        subprocess.run(["mungekey", f"--keyfile={folder}/key"], check=True)
        files = " ".join(f"--{name}-file={folder}/{name}" for name in ("key", "pid", "seed"))
        munge = self.start(f"exec munged --foreground --force --socket={folder}/munge {files}")
        eventually((folder / "munge").exists, munge.__str__)
        daemons = [self.start("exec slurmctld -D")]
        daemons += [self.start("exec slurmd -D", node) for node in NODES]
        eventually(
            lambda: (
                self.ask("sinfo --noheader --Node --format=%T").split() == ["idle"] * len(NODES)
            ),
            lambda: "\n".join(map(str, daemons)),
        )

    def start(self, line, node="login"):
        """Starts a line of bash on a node, in the cluster's folder."""
        place = f"hostname {node}; mount --bind hosts /etc/hosts"
        machine = ("login", *NODES).index(node)
        return Launch(
            self.folder,
            ["unshare", "--uts", "--mount", "bash", "-ec", f"{place}; {line}"],
            lambda command, **options: self._machines.start(machine, command, **options),
            cwd=self.folder,
            env=self._environment,
        )

    def ask(self, line):
        asked = self.start(line)
        asked.wait()
        return asked.output()

    def cut_power(self, machine):
        self._machines.kill(machine)

    def _write(self, name, *lines):
        (self.folder / name).write_text("".join(f"{line}\n" for line in lines))

    def _settings(self):
        folder = self.folder
        settings = {
            "ClusterName": "tests",
            "SlurmctldHost": "login",
            "SlurmUser": "root",
            "AuthInfo": f"socket={folder}/munge",
            "StateSaveLocation": f"{folder}/state",
            "SlurmctldPidFile": f"{folder}/login.pid",
            "SlurmdPidFile": f"{folder}/%n.pid",
            "SlurmdSpoolDir": f"{folder}/spool-%n",
            "SlurmdParameters": "config_overrides",
            "SchedulerParameters": "batch_sched_delay=0",
            "SelectType": "select/cons_tres",
            "SelectTypeParameters": "CR_CPU",
            "GresTypes": "gpu",
            "TaskPlugin": "task/none",
            "MpiDefault": "none",
            "MailProg": "/bin/true",
            # The strictest settings that real clusters use: a signal reaches every process of a
            # task, and one task's end ends the others.
            "ProctrackType": "proctrack/linuxproc",
            "KillOnBadExit": 1,
            "WaitTime": 1,
            "KillWait": 60,
        }
        yield from (f"{name}={value}" for name, value in settings.items())
        yield f"NodeName={','.join(NODES)} CPUs=4 Gres=gpu:2"
        yield "PartitionName=all Nodes=ALL Default=YES"
