"""Keeps the secrets of URLs out of messages.

A checkpoint's URL may have a password, or a signature in its query. Errors and logs quote such
URLs, and end up in bug reports. So they pass their text through this function first.
"""

from __future__ import annotations

import re

# "USER:PASSWORD@" or "USER@" after "://". A password may contain "/" and "@". Without one, the
# match ends before the first "/", because an object's name may contain an "@", too.
_USER = re.compile(r"(?<=://)(?:[^/\s]*:[^?\s]*|[^/\s]*)@")
# A URL up to its "?", as group 1, and then its query.
_QUERY = re.compile(r"(://[^?\s]*\?)[^\s'\"]+")


def without_url_secrets(text: str) -> str:
    """Replaces the user, the password and the query of each URL in `text`."""
    return _QUERY.sub(r"\1***", _USER.sub("***@", text))
