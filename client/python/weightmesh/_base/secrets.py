"""Keeps the secrets of URLs and command lines out of messages.

A checkpoint's URL may have a password, or a signature in its query. Errors and logs quote such
URLs, and end up in bug reports. So they pass their text through this module first.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

# "USER:PASSWORD@" or "USER@" after "://". A password may contain "/" and "@". Without one, the
# match ends before the first "/", because an object's name may contain an "@", too.
_USER = re.compile(r"(?<=://)(?:[^/\s]*:[^?\s]*|[^/\s]*)@")
# A URL up to its "?", as group 1, and then its query.
_QUERY = re.compile(r"(://[^?\s]*\?)[^\s'\"]+")
# Options such as --hub_token and wandb.api_key, but not --pad_token or --text_key.
_SECRET_KINDS = "access|api|auth|hf|hub|huggingface|openai|secret|wandb"
_SECRET_OPTION = re.compile(
    rf"(password|secret|(^-*|\.)token|({_SECRET_KINDS})[-_.]?(token|key))$", re.IGNORECASE
)
# A job's token has 64 hexadecimal digits, but may have lost a few. After "/" it is a file's name.
_TOKEN = re.compile(r"(?<![/0-9a-f])[0-9a-f]{48,}", re.IGNORECASE)


def without_tokens(text: str) -> str:
    """Replaces whatever looks like the token of a job."""
    return _TOKEN.sub("***", text)


def without_url_secrets(text: str) -> str:
    """Replaces the user, the password and the query of each URL in `text`."""
    return _QUERY.sub(r"\1***", _USER.sub("***@", text))


def without_command_secrets(command: Sequence[str]) -> list[str]:
    """Replaces the secrets of URLs, and the values of options whose names suggest a secret."""

    def hide(option: str, value: str) -> str:
        is_switch = value.startswith("-") or value.lower() in ("true", "false")
        return "***" if _SECRET_OPTION.search(option) and not is_switch else value

    words = []
    for previous, word in zip(["", *command], command):
        if previous.startswith("-") and "=" not in previous:  # --option value
            word = hide(previous, word)
        if "=" in word:  # --option=value
            option, value = word.split("=", 1)
            word = f"{option}={hide(option, value)}"
        words.append(without_url_secrets(word))
    return words
