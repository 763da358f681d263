"""An object in a bucket or on a server, with the interface of pathlib.Path.

A checkpoint's location may be a Path or a Url, and the checkpoint code treats both alike. This
class wraps fsspec, converts the errors of all stores to OSError, and keeps the credentials in a URL
out of every message. Any thread may use it.

`connections` caches the fsspec file systems. A connection that `is_abortable` is one whose requests
`abort_requests` can end from another thread.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import os
import re
import tempfile
import urllib.parse
from typing import IO, Any, Callable, TypeVar, cast
from collections.abc import Iterator

from . import connections

T = TypeVar("T")

S3 = "s3", "s3a"
_WEB = "http", "https"
# Splits a URL into scheme, user with password, host with path, and query. A password may contain
# any character, and an object's name may contain an @, too.
_PARTS = re.compile(r"(.*?)://(?:([^/]*:[^?]*|[^/]*)@)?([^?]*)\??(.*)", re.DOTALL)
# Parts of a secret are masked in messages from this length on. Shorter ones would match ordinary
# words.
_SECRET_LENGTH_MIN = 4
_READ_ATTEMPTS_MAX = 4  # a read starts again if a writer has replaced the object meanwhile
_PEEK_BYTES = 1 << 18  # the block size for reading a header, so that it needs no full download


class StoreError(OSError):
    """The store has refused a request or has not answered. The object may still be fine."""


@dataclasses.dataclass(frozen=True, repr=False)
class Url:
    """Methods with the names of Path's behave like those, and raise only OSError.

    Neither errors nor str() show the URL's user, password or query.
    """

    _text: str
    _sibling: str = ""  # set by `with_name`: replaces the last part of the path

    def __repr__(self) -> str:
        scheme, _, place, _ = self._parts()
        return f"{scheme}://{self._renamed(place)}"

    @property
    def scheme(self) -> str:
        return self._parts()[0]

    @property
    def name(self) -> str:
        return str(self).rpartition("/")[2]

    def with_name(self, name: str) -> Url:
        return Url(self._text, name)

    def check(self) -> None:
        """Raises ValueError if no checkpoint can have this URL. It asks no server."""
        if "::" in self.scheme or re.search(r"::\w+://", self._text):
            raise ValueError("a checkpoint cannot have a chain of URLs: name the object itself")
        _, user, place, _ = self._parts()
        if self.scheme in S3 and user:
            raise ValueError(
                f"the URL of {self} has keys: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            )
        if not self.name or (self.scheme in S3 and "/" not in place):
            raise ValueError(f"{self} names no object: add a name, such as run.pt")
        try:
            importlib.import_module("fsspec").get_filesystem_class(self.scheme)
        except (ImportError, ValueError) as error:
            needed = "s3fs" if self.scheme in S3 else f"fsspec, and its package for {self.scheme}"
            raise ValueError(f"cannot use {self}: {error}. Run pip install {needed}") from None

    @contextlib.contextmanager
    def connection(
        self, writes: bool = False, is_abortable: bool = False
    ) -> Iterator[tuple[Any, str]]:
        """Yields the fsspec file system and the object's path in it, and translates errors.

        A missing object raises FileNotFoundError, and any other failure StoreError.
        """
        if writes and self.scheme in _WEB:
            raise PermissionError(f"{self.scheme} can only be read")
        try:
            system, path = connections.connect(self._text, is_abortable)
            system.invalidate_cache()  # other replicas write there, too
            yield system, self._renamed(path)
        except (MemoryError, StoreError):
            raise
        except Exception as error:  # each store has its own kinds
            # fsspec reports any failure of a web server as a missing file.
            if isinstance(error, FileNotFoundError) and not writes and self.scheme not in _WEB:
                raise FileNotFoundError(str(self)) from None
            connections.forget_credentials()  # they may have expired
            cause = (error.__cause__ if self.scheme in _WEB else None) or error
            raise StoreError(self._without_secrets(f"{type(cause).__name__}: {cause}")) from None

    def abort_requests(self) -> None:
        connections.abort_requests(self._text)

    def exists(self) -> bool:
        return self._describe() is not None

    def read_bytes(self) -> bytes:
        with self.connection() as (system, path):
            return bytes(system.cat_file(path))

    def write_bytes(self, content: bytes) -> None:
        with self.connection(writes=True) as (system, path):
            system.pipe_file(path, content)

    def unlink(self, missing_ok: bool = False) -> None:
        if not missing_ok or self.exists():
            with self.connection(writes=True) as (system, path):
                system.rm_file(path)

    def rename(self, target: Url) -> None:
        """Within one folder. A bucket copies the object, and then removes it."""
        old, new = self.connection(writes=True), target.connection(writes=True)
        with old as (system, path), new as (_, new_path):
            if system.async_impl:  # its `mv` takes a name with brackets for a pattern
                system.cp_file(path, new_path)
                system.rm_file(path)
            else:
                system.mv(path, new_path)

    def read(self, parse: Callable[[IO[bytes]], T], is_whole: bool) -> T:
        """Returns parse(file), and tries again if a writer has replaced the object meanwhile.

        `is_whole` says that `parse` reads everything, so it gets a downloaded copy.
        """
        try:
            now = self._describe()
        except StoreError:  # the next connection may have renewed credentials
            now = self._describe()
        for _ in range(_READ_ATTEMPTS_MAX):
            if now is None:
                raise FileNotFoundError(str(self))
            try:
                with self._downloaded() if is_whole else self._opened() as file:
                    return parse(file)
            except (OSError, ValueError):
                before, now = now, self._describe()
                if now == before:  # the object has not changed, so the error is real
                    raise
        raise StoreError("it is replaced faster than it can be read, so raise checkpoint_every")

    def _describe(self) -> dict[str, Any] | None:
        """Metadata that changes whenever the object is replaced. None if the object is missing."""
        with contextlib.suppress(FileNotFoundError), self.connection() as (system, path):
            about = system.info(path)
            return {key: about[key] for key in about.keys() - {"time", "atime", "url"}}
        return None

    @contextlib.contextmanager
    def _downloaded(self) -> Iterator[IO[bytes]]:
        """Downloads the whole object to a temporary file."""
        size, folder = (self._describe() or {}).get("size") or 0, tempfile.gettempdir()
        disk = os.statvfs(folder)
        if disk.f_blocks and size > disk.f_bavail * disk.f_frsize:
            raise StoreError(f"{folder} has no room for its {size / 1e6:.0f} MB, so set TMPDIR")
        with tempfile.TemporaryFile() as file:  # it has no name, so a kill leaves nothing behind
            with self.connection() as (system, path):
                # One request gets one version of the object, even if a writer replaces it.
                options = {"max_concurrency": 1} if self.scheme in S3 else {}
                system.get_file(path, f"/proc/self/fd/{file.fileno()}", **options)
            yield file

    @contextlib.contextmanager
    def _opened(self) -> Iterator[IO[bytes]]:
        """Opens the object for range reads."""
        with self.connection() as (system, path):
            reader = _Reader(self, system.open(path, "rb", block_size=_PEEK_BYTES))
        with contextlib.closing(reader):
            yield cast(IO[bytes], reader)

    def _parts(self) -> tuple[str, ...]:
        """The scheme, the user with the password, the host with the path, and the query."""
        match = _PARTS.fullmatch(self._text)
        assert match is not None
        return match.groups("")

    def _renamed(self, path: str) -> str:
        return path[: path.rfind("/") + 1] + self._sibling if self._sibling else path

    def _without_secrets(self, message: str) -> str:
        """Masks the user, the password, the query, and their parts, also in URL-decoded form."""
        _, user, _, query = self._parts()
        parts = re.split("[:/&=]", f"{user}/{query}/{urllib.parse.unquote(f'{user}/{query}')}")
        secrets = [user, query, *(part for part in parts if len(part) >= _SECRET_LENGTH_MIN)]
        for secret in sorted(filter(None, secrets), key=len, reverse=True):
            message = message.replace(secret, "***")
        return message


class _Reader:
    """A remote file that raises a failed read again in `close`.

    zipfile would swallow the store's error, and report a damaged file instead.
    """

    def __init__(self, url: Url, file: Any) -> None:
        self._url, self._file = url, file
        self._error: OSError | None = None
        self.seek, self.tell, self.seekable = file.seek, file.tell, file.seekable

    def read(self, size: int = -1) -> bytes:
        try:
            with self._url.connection():
                return bytes(self._file.read(size))
        except OSError as error:
            self._error = error
            raise

    def close(self) -> None:
        with self._url.connection():
            self._file.close()
        if self._error is not None:
            raise self._error from None
