"""Certificates for pods, as cert-manager's csi-driver makes them."""

import re
import shutil

from pod_network import run


class PodCertificates:
    """An authority, which signs a certificate for each volume that asks for one."""

    def __init__(self, folder):
        self.folder = folder / "certificates"

    def volume(self, pod, volume):
        """A folder with key, certificate and authority, as the volume's attributes describe them."""
        assert volume["driver"] == "csi.cert-manager.io", f"no certificates for the driver {volume['driver']}"
        wanted = {key.split("/")[1]: value for key, value in volume["volumeAttributes"].items()}
        self._make_authority()
        folder = self.folder / pod.name
        if folder.exists():
            return folder
        folder.mkdir()
        key, certificate, authority = (folder / wanted[f"{name}-file"] for name in ["privatekey", "certificate", "ca"])
        # RSA in the old format PKCS1, and no subject: the driver's defaults.
        run("openssl", "genrsa", "-traditional", "-out", key, "2048")
        run("openssl", "req", "-new", "-key", key, "-subj", "/", "-out", self.folder / "request.pem")
        usages = {"digital signature": "digitalSignature", "server auth": "serverAuth", "client auth": "clientAuth"}
        usages = [usages[usage] for usage in wanted["key-usages"].split(",")]
        extensions = self.folder / "extensions"
        extensions.write_text(f"subjectAltName=critical,URI:{re.sub(r'[$]{POD_NAME}', pod.name, wanted['uri-sans'])},DNS:{wanted['dns-names']}\n"
                              f"keyUsage=critical,{','.join(u for u in usages if not u.endswith('Auth'))}\n"
                              f"extendedKeyUsage={','.join(u for u in usages if u.endswith('Auth'))}\n")
        run("openssl", "x509", "-req", "-in", self.folder / "request.pem", "-CA", self.folder / "ca.pem", "-CAkey",
            self.folder / "ca.key", "-CAcreateserial", "-days", "7", "-extfile", extensions, "-out", certificate)
        shutil.copy(self.folder / "ca.pem", authority)
        for file in [key, certificate, authority]:
            shutil.chown(file, group=int(wanted["fs-group"]))
            file.chmod(0o640)
        return folder

    def _make_authority(self):
        if self.folder.exists():
            return
        self.folder.mkdir()
        run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days",
            "7", "-subj", "/CN=weightmesh", "-addext", "keyUsage=critical,keyCertSign", "-keyout",
            self.folder / "ca.key", "-out", self.folder / "ca.pem")
