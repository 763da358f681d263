"""Keeps the secrets of URLs out of messages."""

from __future__ import annotations

import re

# A password may contain any character. An object's name may contain an @, too.
_USER = re.compile(r"(?<=://)(?:[^/\s]*:[^?\s]*|[^/\s]*)@")
_QUERY = re.compile(r"(://[^?\s]*\?)[^\s'\"]+")


def without_url_secrets(text: str) -> str:
    """Replaces the user, the password and the query of each URL in `text`."""
    return _QUERY.sub(r"\1***", _USER.sub("***@", text))
