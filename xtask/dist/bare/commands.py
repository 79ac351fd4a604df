"""Command execution and failure reporting."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs/how-to/install.md"
TIMEOUT_SECONDS = 60

T = TypeVar("T")


class Failed(Exception):
    """A trial failed."""


def expect(holds: bool, what: str) -> None:
    if not holds:
        raise Failed(f"expected that {what}")


def run(*command: str | Path, seconds: float = 2 * TIMEOUT_SECONDS) -> str:
    """Runs a command and returns its standard output."""
    shown = " ".join(map(str, command))
    try:
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=seconds)
    except subprocess.TimeoutExpired:
        raise Failed(f"`{shown}` timed out after {seconds} s") from None
    if result.returncode != 0:
        raise Failed(
            f"`{shown}` exited with status {result.returncode}:\n{result.stdout[-2000:]}{result.stderr[-2000:]}"
        )
    return result.stdout.strip()


def eventually(attempt: Callable[[], T], seconds: float = TIMEOUT_SECONDS, pause_seconds: float = 0.1) -> T:
    """Retries `attempt` until it succeeds or the time is up."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return attempt()
        except Failed:
            if time.monotonic() > deadline:
                raise
            time.sleep(pause_seconds)


def documented_commands(heading: str) -> str:
    """Returns the commands of the first code block under `heading` in docs/how-to/install.md, one per line."""
    section = PAGE.read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]
    block = section.partition("```console untested\n")[2].partition("```")[0]
    commands = [line.removeprefix("$ ") for line in block.splitlines() if line.startswith("$ ")]
    expect(bool(commands), f"{PAGE.name} has commands under `{heading}`")
    return "\n".join(commands)
