"""Running the system's tools, and waiting."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

# A Kubernetes object, or a part of one.
Manifest = dict[str, Any]


class Fault(Exception):
    """Something is not as it must be."""


def expect(holds: object, otherwise: str) -> None:
    if not holds:
        raise Fault(otherwise)


def run(*command: str | Path) -> None:
    ended = subprocess.run(command, capture_output=True, text=True)
    if ended.returncode != 0:
        raise RuntimeError(f"`{' '.join(map(str, command))}` failed: {ended.stderr.strip()}")


def until(look: Callable[[], T], seconds: float = 60) -> T:
    """Looks again until there is no fault, and raises the last one when the time is over."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return look()
        except Fault as fault:
            if time.monotonic() > deadline:
                raise Fault(f"after {seconds:.0f} s: {fault}") from None
        time.sleep(0.25)
