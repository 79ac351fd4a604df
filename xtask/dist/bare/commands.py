"""Running commands, and saying why a trial failed."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs/INSTALL.md"
PATIENCE_SECONDS = 60

T = TypeVar("T")


class Failed(Exception):
    """A trial did not end as it should."""


def expect(holds: bool, what: str) -> None:
    if not holds:
        raise Failed(f"expected that {what}")


def run(*command: str | Path, seconds: float = 2 * PATIENCE_SECONDS) -> str:
    """Returns what the command printed."""
    shown = " ".join(map(str, command))
    try:
        ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=seconds)
    except subprocess.TimeoutExpired:
        raise Failed(f"`{shown}` did not end within {seconds} s") from None
    if ended.returncode != 0:
        raise Failed(f"`{shown}` ended with {ended.returncode}:\n{ended.stdout[-2000:]}{ended.stderr[-2000:]}")
    return ended.stdout.strip()


def eventually(attempt: Callable[[], T]) -> T:
    """Tries again until it does not fail, for a minute at most."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        try:
            return attempt()
        except Failed:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def typed(heading: str) -> str:
    """The commands in the first block of a section of the page, one a line."""
    section = PAGE.read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]
    block = section.partition("```console untested\n")[2].partition("```")[0]
    commands = [line.removeprefix("$ ") for line in block.splitlines() if line.startswith("$ ")]
    expect(bool(commands), f"{PAGE.name} has commands under `{heading}`")
    return "\n".join(commands)
