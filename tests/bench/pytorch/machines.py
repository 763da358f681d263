"""Machines that are network namespaces on one bridge, and the processes on them. Needs root."""
import os
import signal
import subprocess


def address(machine):
    return f"10.79.0.{machine + 1}"


class Machines:
    """A context manager. `mbit` limits each link in both directions; 0: no limit."""

    def __init__(self, count, mbit):
        self._hub = f"wmtorch{os.getpid()}"
        self._names = [f"{self._hub}-{k}" for k in range(count)]
        self._mbit = mbit
        self._processes = [[] for _ in range(count)]

    def __enter__(self):
        try:
            self._connect()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *unused):
        for machine in range(len(self._names)):
            self.kill(machine)
        for name in (self._hub, *self._names):
            subprocess.run(["ip", "netns", "del", name])

    def start(self, machine, command, **options):
        command = ["ip", "netns", "exec", self._names[machine], *map(str, command)]
        self._processes[machine].append(subprocess.Popen(command, start_new_session=True, **options))
        return self._processes[machine][-1]

    def kill(self, machine):
        """Ends all of its processes without a warning."""
        while self._processes[machine]:
            process = self._processes[machine].pop()
            try:
                os.killpg(process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
            process.wait()

    def _connect(self):
        hub = self._hub
        lines = [f"ip netns add {hub}", f"ip -n {hub} link add name hub up type bridge"]
        for k, name in enumerate(self._names):
            lines += [
                f"ip netns add {name}",
                f"ip link add wire netns {name} type veth peer name port{k} netns {hub}",
                f"ip -n {name} addr add {address(k)}/24 dev wire",
                f"ip -n {name} link set lo up",
                f"ip -n {name} link set wire up",
                f"ip -n {hub} link set port{k} master hub up",
            ]
            if self._mbit:
                limit = f"root tbf rate {self._mbit}mbit burst 256kb latency 50ms"
                lines.append(f"tc -n {name} qdisc add dev wire {limit}")
                lines.append(f"tc -n {hub} qdisc add dev port{k} {limit}")
        for line in lines:
            subprocess.run(line.split(), check=True)
