"""Changes the requests that schemathesis generates, for scripts/check-openapi."""

import os
import re
from typing import Any

import schemathesis

ADDRESS = re.compile(r"url|uri|addr|host|endpoint|webhook|^from$|^peers?$", re.IGNORECASE)
WAITS = {"timeout": "50ms", "idle": "1ms"}

schemathesis.serializer.alias("application/vnd.sqlite3", "application/octet-stream")


def pinned(value: Any, name: str = "") -> Any:
    """Replaces each text that a node might dial by the address of the node under test."""
    if isinstance(value, dict):
        return {key: pinned(inner, str(key)) for key, inner in value.items()}
    if isinstance(value, list):
        return [pinned(inner, name) for inner in value]
    return os.environ["NODE_URL"] if isinstance(value, str) and ADDRESS.search(name) else value


def completed(case: Any) -> dict[str, Any]:
    """Returns the query with pinned addresses, short waits, and often a database that exists."""
    query = dict(case.query or {})
    for name, value in query.items():
        if ADDRESS.search(name):
            query[name] = os.environ["NODE_URL"]
        elif name in ("name", "db") and isinstance(value, str) and len(value) % 2:
            query[name] = os.environ["DATABASE"]
    for parameter in case.operation.query:
        if parameter.name in WAITS and not query.get(parameter.name):
            query[parameter.name] = WAITS[parameter.name]
    return query


@schemathesis.hook
def before_call(_context: Any, case: Any, _kwargs: Any) -> None:
    if (query := completed(case)) != (case.query or {}):
        case.query = query
    if (body := pinned(case.body)) != case.body:
        case.body = body
