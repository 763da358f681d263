"""Nobody without the secret can read or steer a job that runs with the settings that we ship.

Each test starts one shipped configuration and trains on it. Then a stranger, once as another user
of the first machine and once as root of a third one, tries to join, to drain and to read the page.
The test also lists the open ports, and searches the logs, the command lines, the files and the
first machine's traffic for the token and for the weights.

WEIGHTMESH_TEST_CHECKOUT and WEIGHTMESH_BUILD select another checkout and its programs.
"""

import json
import os
import re
import secrets
import shlex
import shutil
import struct
import subprocess
import sys
import unittest
from pathlib import Path

from shared_machines import HERE, SHIPPED, TRAINER, USERS, Place, SharedMachines, address_v6

sys.path.append(str(HERE.parent / "kubernetes"))
os.environ["PATH"] += os.pathsep + os.path.dirname(sys.executable)  # pip has put kubectl there

import known_trainer  # noqa: E402
import manifests  # noqa: E402
from launcher.launches import eventually, read_process  # noqa: E402
from machine import needs  # noqa: E402
from machines import address  # noqa: E402
from pod_certificates import PodCertificates  # noqa: E402

KUBERNETES = SHIPPED / "deploy/kubernetes"
KNOWN_WEIGHTS = struct.pack("f", known_trainer.VALUE) * 8
MODEL_BYTES = 4 * known_trainer.WEIGHTS
OWNER, OTHER_USER, OTHER_MACHINE = Place(0, "root"), Place(0, "stranger"), Place(2, "root")


class DefaultsTest(SharedMachines):
    def setUp(self):
        super().setUp()
        self.capture = self.folder / "capture"
        self.capture.touch(mode=0o600)
        self.start(OWNER, sys.executable, HERE / "capture.py", self.capture).says("captures")

    def captured_traffic(self):
        """The first machine's traffic, once it has carried the model several times."""
        eventually(lambda: self.capture.stat().st_size > 4 * MODEL_BYTES, self.logs)
        return self.capture.read_bytes()

    def assert_keeps_out(self, stranger, control, page):
        """`control` and `page` are the daemon's two addresses, as `stranger` would dial them."""
        tls = self.home(stranger) / "tls"
        self.ctl(stranger, "certificates", "new", tls, "--peer=own", "--operator=own")
        for own_certificate in [], [f"--tls={tls}/operator/own"]:
            for command in "topology", "drain":
                tried = self.ctl(stranger, f"--daemon={control}", *own_certificate, command)
                self.assertEqual((tried.wait(), tried.output()), (1, ""), tried)
        for path in "/", "/api/topology", "/api/curves", "/metrics":
            status, body = self.get(stranger, page, path)
            self.assertIn(status, (0, 403), body)
        self.assert_cannot_join(stranger, control, "--insecure-plaintext")

    def assert_cannot_join(self, stranger, control, *options):
        host = "127.0.0.1" if control.startswith("127.") else address(stranger.machine)
        options = f"--listen={host}:0", f"--seed={control}", "--http=none", *options
        own = self.daemon(stranger, *options)

        def has_joined():
            topology = self.ctl(stranger, f"--daemon={own.address}", "--output=json", "topology")
            return len(json.loads(topology.output())["nodes"]) > 1

        def is_refused():
            """With TLS the caller's log says why, and without it the log of the daemon."""
            return "speaks TLS" in own.errors() or "user 4712 was refused" in self.logs()

        eventually(lambda: has_joined() or is_refused(), self.logs)
        self.assertFalse(has_joined())
        own.kill()

    def assert_token_stays_secret(self, token):
        self.assertNotIn(token, self.logs())
        pids = filter(str.isdigit, os.listdir("/proc"))
        self.assertNotIn(token, "".join(read_process(pid, "cmdline") for pid in pids))
        user = USERS["stranger"]
        search = "grep", "--recursive", "--files-with-matches", "--file=-", self.folder
        found = subprocess.run(
            search,
            input=token,
            text=True,
            capture_output=True,
            user=user,
            group=user,
            extra_groups=[],
            check=False,
        )
        self.assertEqual(found.stdout, "")
        for form in token.encode(), bytes.fromhex(token):
            self.assertFalse(form in self.captured_traffic())

    def assert_is_private(self, control, page, page_for_owner="127.0.0.1:7475"):
        """Checks a job of two machines, whose first one listens at `control` and at `page`."""
        status, body = self.get(OWNER, page_for_owner, "/api/topology")
        self.assertEqual((status, len(json.loads(body)["replicas"])), (200, 2))
        self.assertFalse(KNOWN_WEIGHTS in self.captured_traffic())
        self.assert_keeps_out(OTHER_USER, control, page_for_owner)
        self.assert_keeps_out(OTHER_MACHINE, control, page)
        self.assertEqual(self.get(OTHER_USER, page_for_owner, "/readyz"), (200, "ready\n\n"))


class Launcher(DefaultsTest):
    def launch(self, machine, *words):
        """Runs `weightmesh` under `timeout`, which keeps the command line as ssh and srun do."""
        place = Place(machine, "root")
        home = self.home(place)
        command = "timeout", "600", sys.executable, "-m", "weightmesh", *words
        return self.start(place, *command, cwd=home, HOME=str(home), TMPDIR=str(home))

    def test_a_job_whose_output_goes_to_a_log(self):
        first = self.launch(0, "run", "--replicas=2", *TRAINER)
        line = first.line_for_others()
        second = self.launch(1, *line[1:])
        for launch in first, second:
            launch.says("^mixed")
        self.assertNotRegex(first.errors() + second.errors(), "warning")
        self.assertEqual(self.open_ports(0), {"*:7473", "127.0.0.1:7475"})
        self.assert_is_private(f"{address(0)}:7473", f"{address(0)}:7475")
        self.assertIn("--token-file", line, shlex.join(line))
        self.assert_token_stays_secret(
            Path(line[line.index("--token-file") + 1]).read_text().strip()
        )


class OnLoopback(DefaultsTest):
    """The service and the container begin without a certificate, and serve only their machine."""

    def assert_serves_only_its_user(self, user, *arguments):
        daemon = self.daemon(Place(0, user), *arguments)
        self.train([daemon])
        self.assertNotIn(" warning ", daemon.errors())
        self.assertIn("private-run", self.ctl(Place(0, user), "topology").output())
        self.assertIn("private-run", self.get(Place(0, user), "127.0.0.1:7475", "/api/runs")[1])
        ports = self.open_ports(0)
        self.assertEqual({port.partition(":")[0] for port in ports}, {"127.0.0.1"})
        self.assert_keeps_out(OTHER_USER, "127.0.0.1:7473", "127.0.0.1:7475")
        for port in ports - {"127.0.0.1:7475"}:  # UCX's port is among them
            self.assert_closes_connection(OTHER_USER, port)
        self.assertEqual(self.get(OTHER_USER, "127.0.0.1:7475", "/readyz"), (200, "ready\n\n"))
        self.assertFalse(KNOWN_WEIGHTS in self.capture.read_bytes())

    def assert_closes_connection(self, place, port):
        read = f"exec 3<>/dev/tcp/{port.replace(':', '/')} && ! read -r -n 1 -u 3"
        self.output(place, "bash", "-c", read)

    def test_the_systemd_unit(self):
        unit = (SHIPPED / "deploy/systemd/weightmeshd.service").read_text()
        user = re.search("^User=(.*)", unit, re.MULTILINE)[1]
        arguments = re.search("^ExecStart=(.*)", unit, re.MULTILINE)[1].split()[1:]
        shutil.copy(SHIPPED / "deploy/systemd/weightmeshd.textproto", self.folder)
        moved = [each.replace("/etc/weightmesh", str(self.folder)) for each in arguments]
        self.assert_serves_only_its_user(user, *moved)

    def test_the_container_on_the_host_network(self):
        image = (SHIPPED / "deploy/docker/Containerfile").read_text().rpartition("\nFROM ")[2]
        self.assertIn(f"\nUSER {USERS['container']}:", image)
        lines = re.findall("^(?:ENTRYPOINT|CMD) (.*)", image, re.MULTILINE)
        _, *arguments = (word for line in lines for word in json.loads(line))
        self.assert_serves_only_its_user("container", *arguments)


@needs("program:kubectl", "program:openssl", "ipv6")
class Kubernetes(DefaultsTest):
    """Two pods run the daemon's container of a manifest, on a network without policies."""

    def start_pods(self, objects, ip_of=address, more=()):
        self.token = secrets.token_hex(32)
        self.certificates = PodCertificates(self.folder)
        self.node_folders = {}
        self.name_hosts({ip_of(machine): "weightmesh" for machine in (0, 1)})
        pods = manifests.pods_of(objects, nodes=2)[:2]
        for machine, pod in enumerate(pods):
            pod.ip = ip_of(machine)
        daemons = [self.start_pod(machine, pod, more) for machine, pod in enumerate(pods)]
        self.train(daemons)
        return daemons

    def start_pod(self, machine, pod, more):
        containers = pod.spec["initContainers"] + pod.spec["containers"]
        (container,) = (each for each in containers if each["name"] == "weightmeshd")
        self.assertEqual(pod.security(container)["runAsUser"], USERS["container"])
        folder = self.secret_volume(pod)

        def mounted(text):
            return text.replace("/etc/weightmesh/tls", str(folder))

        variables = {name: mounted(text) for name, text in pod.environment(container).items()}
        words = [mounted(manifests.expand(each, variables)) for each in container["args"]]
        words = [each for each in words if not each.startswith("--device=")]  # there is no card
        place = Place(machine, "container")
        daemon = self.daemon(place, *words, *more, state=self.state_volume(pod, place), **variables)
        daemon.variables = variables
        return daemon

    def state_volume(self, pod, place):
        """A new folder, unless the volume is a folder of the node."""
        (volume,) = (each for each in pod.spec["volumes"] if each["name"] == "state")
        folder = self.home(place)
        return self.node_folders.setdefault(pod.node, folder) if "hostPath" in volume else folder

    def secret_volume(self, pod):
        """The folder with the pod's token or certificate, as the cluster would mount it."""
        for volume in pod.spec["volumes"]:
            if "csi" in volume:
                return self.certificates.volume(pod, volume["csi"])
            if "secret" in volume:
                file = self.home(OWNER) / "token"
                file.write_text(self.token)
                os.chown(file, 0, pod.spec["securityContext"]["fsGroup"])
                file.chmod(volume["secret"]["defaultMode"])
                return file.parent
        return None

    def check(self, objects, ip_of=address):
        first, _ = self.start_pods(objects, ip_of)
        page = first.address.replace(":7473", ":7475")
        bound = re.search(r"http://(\S+) shows the mesh", first.errors())[1]
        self.assertEqual(self.open_ports(0), {first.address, bound.replace("[::]", "*")})
        self.assert_is_private(first.address, page, page_for_owner=page)
        self.assertEqual(self.get(OTHER_MACHINE, page, "/livez"), (200, "live\n\n"))  # the kubelet
        self.assertIn("private-run", self.ctl(first.place, "topology", **first.variables).output())
        self.assert_token_stays_secret(self.token)

    def test_each_overlay_is_tested_here(self):
        for overlay in (KUBERNETES / "overlays").iterdir():
            self.assertTrue(hasattr(self, f"test_the_overlay_{overlay.name}"), overlay)

    def test_the_overlay_tcp(self):
        self.check(manifests.render(KUBERNETES / "overlays/tcp"))

    def test_the_overlay_tls(self):
        self.check(manifests.render(KUBERNETES / "overlays/tls"))

    def test_the_overlay_sites(self):
        self.check(manifests.render(KUBERNETES / "overlays/sites"))

    def test_the_overlay_rdma(self):
        self.check(manifests.render(KUBERNETES / "overlays/rdma"))

    def test_the_overlay_gpu(self):
        self.check(manifests.render(KUBERNETES / "overlays/gpu"))

    def test_the_overlay_ipv6(self):
        self.add_ipv6()
        self.check(manifests.render(KUBERNETES / "overlays/ipv6"), address_v6)

    def test_the_sidecar(self):
        self.check(manifests.render(KUBERNETES / "sidecar"))

    def test_the_sidecar_with_cert_manager(self):
        self.check(manifests.combine(KUBERNETES, "sidecar", "tls"))

    def test_the_component_metrics_opens_the_page_and_nothing_else(self):
        first, _ = self.start_pods(manifests.combine(KUBERNETES, "overlays/tcp", "metrics"))
        self.assertIn("private-run", self.get(OTHER_MACHINE, f"{address(0)}:7475", "/metrics")[1])
        self.assertEqual(self.ctl(OTHER_MACHINE, f"--daemon={first.address}", "drain").wait(), 1)

    def test_a_new_pod_does_not_escape_the_eviction_of_its_node(self):
        objects = manifests.render(KUBERNETES / "overlays/tcp")
        first, second = self.start_pods(objects)
        evict = self.ctl(first.place, "evict", second.address, **first.variables)
        self.assertEqual(evict.wait(), 0, evict)
        second.kill()
        pod = manifests.pods_of(objects, nodes=2)[1]
        pod.ip = address(2)
        new = self.start_pod(2, pod, more=())
        readiness = lambda: self.get(OTHER_MACHINE, f"{pod.ip}:7475", "/readyz")[1]  # noqa: E731
        eventually(lambda: "evict" in readiness(), lambda: readiness() + new.errors())

    def test_the_capture_does_show_weights_that_are_not_encrypted(self):
        objects = manifests.render(KUBERNETES / "overlays/tcp")
        self.start_pods(objects, more=["--insecure-tcp-weights"])
        eventually(lambda: KNOWN_WEIGHTS in self.capture.read_bytes(), self.logs)


if __name__ == "__main__":
    unittest.main()
