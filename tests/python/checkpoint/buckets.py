"""A fake S3 store for tests: moto's server on loopback.

It checks the access key, and a test can make it fail on purpose.
"""

import json
import logging
import os
import re
import threading
from unittest import mock

import boto3
import fsspec
from moto.server import create_backend_app
from werkzeug.serving import make_server

KEY = "the-tests-key"


class Bucket:
    """A context manager that serves the bucket "runs".

    While it is active, this process and its children know no other endpoint and no other keys.
    """

    refuses = None  # requests whose "METHOD path?query" matches this regex get a 403
    holds_once = None  # a regex too; the first match gets no answer until `release` is set

    def __enter__(self):
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self.requests, self.release = [], threading.Event()
        self._server = make_server("127.0.0.1", 0, self._serve, threaded=True)
        # A host name, not an address, because name resolution is what fails while Python exits.
        self.endpoint = f"http://localhost:{self._server.port}"
        foreign = re.compile("(?i)^AWS_|^FSSPEC_|_proxy$")
        variables = {name: x for name, x in os.environ.items() if not foreign.search(name)}
        for name in "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG":
            variables[name] = os.devnull
        variables.update(AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY="the-tests-secret")
        variables.update(AWS_ENDPOINT_URL=self.endpoint, FSSPEC_S3_ENDPOINT_URL=self.endpoint)
        variables.update(AWS_EC2_METADATA_DISABLED="true", AWS_DEFAULT_REGION="us-east-1")
        as_after_hours = {"connector_args": {"use_dns_cache": False}}
        variables["FSSPEC_S3"] = json.dumps({"config_kwargs": as_after_hours})
        options = {"endpoint_url": self.endpoint, "default_block_size": 5 << 20}
        self._patches = (
            mock.patch.dict(os.environ, variables, clear=True),
            mock.patch.dict(fsspec.config.conf, s3=options),
        )
        for patch in self._patches:
            patch.start()
        self._moto = create_backend_app("s3")
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        self.client = boto3.client("s3", endpoint_url=self.endpoint)
        self.client.create_bucket(Bucket="runs")
        return self

    def __exit__(self, *unused):
        self._server.shutdown()
        for patch in self._patches:
            patch.stop()

    def names(self):
        found = self.client.list_objects_v2(Bucket="runs").get("Contents", ())
        return [each["Key"] for each in found]

    def read(self, name):
        return self.client.get_object(Bucket="runs", Key=name)["Body"].read()

    def clear(self):
        self.refuses = None
        for name in self.names():
            self.client.delete_object(Bucket="runs", Key=name)
        self.requests.clear()

    def _serve(self, request, respond):
        line = "{REQUEST_METHOD} {PATH_INFO}?{QUERY_STRING}".format(**request)
        self.requests.append(line)
        if self.holds_once and re.search(self.holds_once, line):
            self.holds_once = None
            self.release.wait()
            respond("500 Too late", [])
            return []
        has_key = KEY in request.get("HTTP_AUTHORIZATION", "") + line
        if has_key and not (self.refuses and re.search(self.refuses, line)):
            return self._moto(request, respond)
        request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
        code = b"AccessDenied" if has_key else b"InvalidAccessKeyId"
        respond("403 Forbidden", [])
        if request["REQUEST_METHOD"] == "HEAD":  # a client rejects a body that it happens to read
            return []
        return [b"<Error><Code>%s</Code><Message>%s</Message></Error>" % (code, code)]
