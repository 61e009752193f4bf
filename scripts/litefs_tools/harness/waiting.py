"""The one way to wait for a condition. All times are in seconds."""

import time
from collections.abc import Callable
from typing import TypeVar

from .errors import Failure

PATIENCE = 90
LONG_PATIENCE = 300  # for large copies, and for the start of a large program
SHORT_PAUSE = 0.005  # for a wait that is a part of a measured time

Found = TypeVar("Found")


class TimedOut(Failure):
    """The condition did not hold before the deadline."""


def wait_for(
    what: str,
    look: Callable[[], Found | None],
    patience: float = PATIENCE,
    *,
    pause: float = 0.05,
    despite: type[Exception] | tuple[type[Exception], ...] = (),
) -> Found:
    """Calls `look` until it returns a true value, and returns that value.

    An error of the kind `despite` means "not yet". `TimedOut` then has the last such error.
    """
    deadline, last_error = time.monotonic() + patience, ""
    while True:
        try:
            if found := look():
                return found
        except despite as error:
            last_error = f"\n{error}"
        if time.monotonic() > deadline:
            raise TimedOut(f"waited {patience} s in vain for {what}{last_error}")
        time.sleep(pause)
