"""Network namespaces for pods, joined by a bridge, with a cluster's network policies as packet filters."""

import os
import subprocess
import sys

from manifests import matches


def run(*command):
    """Runs a command, and shows its output if it fails."""
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{' '.join(map(str, command))}: {done.stdout}{done.stderr}")
    return done.stdout.strip()


class PodNetwork:
    """A namespace for each pod at 10.79.0.1, 10.79.0.2, …; kubelet's calls come from 10.79.0.254.

    With `ipv6` the addresses are fd79::1, fd79::2, … instead.
    """

    def __init__(self, pods, ipv6):
        self._ipv6 = ipv6
        self._prefix = f"wmpod{os.getpid()}-"
        self._names = []
        self.hub = self._add("hub")
        run("ip", "-n", self.hub, "link", "add", "bridge", "type", "bridge")
        self._kubelet = self._give_address(self.hub, "bridge", 254)
        run("ip", "-n", self.hub, "link", "set", "bridge", "up")
        for number, pod in enumerate(pods):
            name = self._add(str(number))
            pod.network = f"/run/netns/{name}"
            port = f"port{number}"
            run("ip", "link", "add", "name", "eth0", "netns", name, "type", "veth",
                "peer", "name", port, "netns", self.hub)
            pod.ip = self._give_address(name, "eth0", number + 1)
            run("ip", "-n", name, "link", "set", "eth0", "up")
            run("ip", "-n", self.hub, "link", "set", port, "master", "bridge", "up")

    def _add(self, suffix):
        name = self._prefix + suffix
        run("ip", "netns", "add", name)
        self._names.append(name)
        run("ip", "-n", name, "link", "set", "lo", "up")
        return name

    def _give_address(self, namespace, device, number):
        ip = f"fd79::{number}" if self._ipv6 else f"10.79.0.{number}"
        address = [f"{ip}/64", "nodad"] if self._ipv6 else [f"{ip}/24"]
        run("ip", "-n", namespace, "addr", "add", *address, "dev", device)
        return ip

    def apply(self, policies, pods):
        """Lets a pod that policies select receive only what they allow, and what kubelet sends."""
        for pod in pods:
            chosen = [p["spec"] for p in policies if matches(p["spec"]["podSelector"], pod.labels)]
            if not chosen:
                continue
            rules = ["-i lo", f"-s {self._kubelet}", "-p tcp ! --syn"]
            if self._ipv6:
                rules.append("-p ipv6-icmp")  # finds the neighbours, as ARP does for IPv4
            for rule in (rule for spec in chosen for rule in spec.get("ingress", [])):
                senders = [other.ip for other in pods for peer in rule["from"]
                           if "podSelector" in peer and matches(peer["podSelector"], other.labels)]
                rules += [f"-p tcp -s {ip} --dport {port['port']}" for ip in senders for port in rule["ports"]]
            for rule in rules:
                self._filter(pod, "-A", "INPUT", *rule.split(), "-j", "ACCEPT")
            self._filter(pod, "-P", "INPUT", "DROP")

    def _filter(self, pod, *rule):
        run("nsenter", f"--net={pod.network}", "ip6tables" if self._ipv6 else "iptables", "-w", *rule)

    def get(self, pod, port, path):
        """What kubelet's probe gets from a pod: (status, text); status 0 if nobody answers."""
        host = f"[{pod.ip}]" if self._ipv6 else pod.ip
        return self._get(f"/run/netns/{self.hub}", f"http://{host}:{port}{path}")

    def get_forwarded(self, pod, port, path):
        """The same through `kubectl port-forward`, which connects to the loopback of the pod."""
        return self._get(pod.network, f"http://127.0.0.1:{port}{path}")

    @staticmethod
    def _get(namespace, url):
        program = ("import sys, urllib.request as r, urllib.error as e\n"
                   "try: a = r.urlopen(sys.argv[1], timeout=5); print(a.status, a.read().decode())\n"
                   "except e.HTTPError as a: print(a.code, a.read().decode())\n"
                   "except OSError as a: print(0, a)")
        told = run("nsenter", f"--net={namespace}", sys.executable, "-c", program, url)
        status, _, text = told.partition(" ")
        return int(status), text

    def close(self):
        for name in self._names:
            subprocess.run(["ip", "netns", "del", name], capture_output=True)
