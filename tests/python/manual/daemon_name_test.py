"""A standard TLS client verifies a daemon by the name that deploy/docs/grpc.md gives.

weightmesh's own clients need no host name, but tools such as grpcurl do. So each daemon's
certificate has one fixed name. These tests connect to real daemons with Python's `ssl`. The
certificate authority is either random, or derived from a job's secret token.
"""

import re
import socket
import ssl
import subprocess
import unittest

from daemons import BUILD, CHECKOUT, DaemonTest
from launcher.launches import eventually
from machine import needs

PAGE = (CHECKOUT / "deploy/docs/grpc.md").read_text(encoding="utf-8")
NAME = re.search(r"-authority (\S+)", PAGE)[1]
FROM_TOKEN = "--secret-file=/proc/self/fd/0", "--any-date"  # as the launcher makes them


class TlsTest(DaemonTest):
    def certify(self, *options, folder=None):
        """Returns the folder with the certificates peer/a, peer/b, operator/me and viewer/you."""
        folder = folder or self.new_folder()
        names = "--peer=a", "--peer=b", "--operator=me", "--viewer=you"
        self.ctl("certificates", "new", folder, *names, *options, input="5a" * 32)
        return folder

    def ctl(self, *words, **options):
        command = BUILD / "bin/weightmeshctl", *words
        return subprocess.check_output(command, text=True, **options)


class DaemonName(TlsTest):
    def verify(self, daemon, tls, name):
        context = ssl.create_default_context(cafile=tls / "operator/me/authority.pem")
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.hostname_checks_common_name = False
        context.set_alpn_protocols(["h2"])
        context.load_cert_chain(
            *(tls / f"operator/me/{k}.pem" for k in ("certificate", "private_key"))
        )
        host, port = daemon.address.split(":")
        plain = socket.create_connection((host, int(port)))
        with plain, context.wrap_socket(plain, server_hostname=name) as connection:
            return connection.getpeercert()["subjectAltName"]

    def test_the_name_is_verified_with_either_kind_of_authority(self):
        for options in (), FROM_TOKEN:
            tls = self.certify(*options)
            daemon = self.start_daemon(f"--tls={tls}/peer/a")
            self.assertIn(("DNS", NAME), self.verify(daemon, tls, NAME))
            with self.assertRaisesRegex(ssl.SSLCertVerificationError, "Hostname mismatch"):
                self.verify(daemon, tls, "other")

    def test_only_a_daemon_has_it(self):
        tls = self.certify()
        for folder, count in ("peer/a", 1), ("operator/me", 0), ("viewer/you", 0):
            encoded = ssl.PEM_cert_to_DER_cert((tls / folder / "certificate.pem").read_text())
            self.assertEqual(encoded.count(NAME.encode()), count, folder)

    @needs("program:openssl")
    def test_a_certificate_without_it_stays_valid_and_can_be_renewed_in_place(self):
        tls = self.certify()
        extensions = "subjectAltName=URI:spiffe://weightmesh/peer/a\n"
        extensions += "extendedKeyUsage=serverAuth,clientAuth\nauthorityKeyIdentifier=keyid\n"
        (tls / "extensions").write_text(extensions)
        line = "openssl req -new -subj /CN=a -key peer/a/private_key.pem | openssl x509 -req "
        line += "-CA authority/certificate.pem -CAkey authority/private_key.pem "
        line += "-extfile extensions -out peer/a/certificate.pem"
        subprocess.run(line, shell=True, cwd=tls, check=True, capture_output=True)
        old = self.start_daemon(f"--tls={tls}/peer/a")
        new = self.start_daemon(f"--tls={tls}/peer/b", f"--seed={old.address}")
        asks = f"--tls={tls}/operator/me", f"--daemon={old.address}", "topology"
        eventually(lambda: new.address in self.ctl(*asks), old.log.read_text)

        def is_verified():
            try:
                return self.verify(old, tls, NAME)
            except ssl.SSLCertVerificationError as error:
                self.assertIn("Hostname mismatch", str(error))

        self.assertFalse(is_verified())
        self.certify(folder=tls)
        eventually(is_verified, old.log.read_text)


if __name__ == "__main__":
    unittest.main()
