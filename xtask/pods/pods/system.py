"""Assertions, command execution and polling."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

# A Kubernetes object, or a part of one.
Manifest = dict[str, Any]


class Fault(Exception):
    """A scenario's expectation was not met."""


def expect(holds: object, otherwise: str) -> None:
    if not holds:
        raise Fault(otherwise)


def run(*command: str | Path) -> None:
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode != 0:
        raise RuntimeError(f"`{' '.join(map(str, command))}` failed: {result.stderr.strip()}")


def until(probe: Callable[[], T], seconds: float = 60) -> T:
    """Retries `probe` until it raises no `Fault`. Raises the last fault after `seconds`."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return probe()
        except Fault as fault:
            if time.monotonic() > deadline:
                raise Fault(f"after {seconds:.0f} s: {fault}") from None
        time.sleep(0.25)
