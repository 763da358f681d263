"""Asks the demo's daemons for their statistics and their log events, over their HTTP API.

The demo kills and pauses daemons on purpose. So one that does not answer in time is no error, and
is simply missing from the result.
"""

from __future__ import annotations

import contextlib
import json
import re
import time
from http.client import HTTPConnection, HTTPException
from typing import Any
from collections.abc import Mapping, Sequence

from .cluster import RUN_ID, Node

ANSWER_SECONDS = 0.5  # a paused daemon must not hold up the demo's table for longer


def _get_json(nodes: Sequence[Node], path: str, seconds: float) -> dict[int, Any]:
    """Returns the JSON of the daemons that answer within `seconds`, by their nodes' numbers."""
    end = time.monotonic() + seconds
    pending, answers = {}, {}
    with contextlib.ExitStack() as stack:
        # Send all requests first, so that the daemons work on them at the same time.
        for node in (each for each in nodes if each.daemon.is_running):
            connection = HTTPConnection(node.page, timeout=seconds)
            stack.callback(connection.close)
            with contextlib.suppress(OSError):
                connection.request("GET", path)
                pending[node.k] = connection
        for k, connection in pending.items():
            # A timeout of 0 would make the socket non-blocking.
            connection.sock.settimeout(max(end - time.monotonic(), 0.001))
            with contextlib.suppress(OSError, HTTPException, ValueError):
                answer = stack.enter_context(connection.getresponse())
                if answer.status == 200:
                    answers[k] = json.load(answer)
    return answers


def statistics(nodes: Sequence[Node], seconds: float) -> dict[int, Any]:
    """The message Stats of mesh.proto, from each daemon that answers and knows the run."""
    return _get_json(nodes, f"/api/stats?run={RUN_ID}", seconds)


def new_events(node: Node) -> list[str]:
    """The texts of its daemon's events since the last call."""
    answer = _get_json([node], f"/api/events?after={node.events_read}", ANSWER_SECONDS).get(node.k)
    if answer is None:
        return []
    node.events_read = int(answer["last_sequence"])
    return [event["text"] for event in answer["events"]]


def name_nodes(text: str, numbers: Mapping[str, int]) -> str:
    """Turns "node 0123… at 127.0.0.1:4711" into "daemon 3", if `numbers` has that node_id."""
    return re.sub(
        r"node (\w{32})( at [\d.:]*)?",
        lambda found: f"daemon {numbers[found[1]]}" if found[1] in numbers else found[0],
        text,
    )
