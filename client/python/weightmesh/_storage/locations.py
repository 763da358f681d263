"""The location of a checkpoint: a Path on a disk, or a Url in an object store such as S3.

`locate` converts the path or URL that a script gives to Mesh. Url has the most common methods of
Path, so most of the checkpoint code treats both alike. The functions here cover the differences.
"""

from __future__ import annotations

import hashlib
import os
import re
import urllib.parse
from pathlib import Path
from typing import IO, Callable, TypeVar, Union

from .._base.folder import local_folders
from .url import Url

_NAME_LENGTH_MAX = 40  # of the checkpoint's name, as part of a local copy's name

T = TypeVar("T")
Location = Union[Path, Url]
LocationLike = Union[str, "os.PathLike[str]", Url]  # as the script passes it

_URL = re.compile(r"[A-Za-z][\w+.:-]*://")
# Matches a URL that has lost a slash by going through pathlib.
_URL_AS_PATH = re.compile(r"(s3a?|gc?s|az|abfss?|https?|s?ftp|hdfs):/(?!/)")
_LABEL_LENGTH_MAX = 80  # leaves room for the checkpoint's name within the usual 255 bytes


def locate(named: LocationLike) -> Location:
    """Converts the script's argument. Raises ValueError for a URL that cannot work."""
    if isinstance(named, Url):
        return named
    text = str(named)
    if match := _URL_AS_PATH.match(text):  # it would silently be a folder on the local disk
        raise ValueError(
            f"the checkpoint begins with {match[0]}, because pathlib drops a slash of a URL. Give "
            f"a str that begins with {match[0]}/"
        )
    if text.startswith("file://"):
        return Path(text[len("file://") :])
    if not _URL.match(text):
        return Path(named)
    url = Url(text)
    url.check()
    return url


def full_name(location: Location) -> str:
    """The absolute path or the URL, for messages. It contains no credentials."""
    return str(location) if isinstance(location, Url) else os.path.abspath(location)


def resolved(location: Location) -> Location:
    """The location that a write should replace.

    A symbolic link to a file is followed, so that the user's link survives. A link to a folder of
    shards is not followed, because replacing that link is how such a checkpoint is committed.
    """
    if isinstance(location, Url):
        return location
    if os.path.isdir(location):
        return Path(os.path.realpath(location.parent), location.name)
    return Path(os.path.realpath(location))


def beside(location: Location, label: str) -> Location:
    """A sibling of `location`, named `NAME.LABEL`."""
    safe = urllib.parse.quote(label.replace("/", "-"))[-_LABEL_LENGTH_MAX:]
    return location.with_name(f"{location.name}.{safe}")


def read_file(location: Location, parse: Callable[[IO[bytes]], T], is_whole: bool) -> T:
    """Returns parse(file). `is_whole` says that it reads everything, so a URL is downloaded."""
    if isinstance(location, Url):
        return location.read(parse, is_whole)
    with open(location, "rb") as file:
        return parse(file)


def local_locations(location: Location) -> list[Path]:
    """The possible paths of a local copy, best first. A digest ties them to `location`."""
    digest = hashlib.sha256(os.fsencode(full_name(location))).hexdigest()[:8]
    name = f"weightmesh-unsaved-{digest}-{location.name[-_NAME_LENGTH_MAX:]}"
    return [folder / name for folder in local_folders()]
