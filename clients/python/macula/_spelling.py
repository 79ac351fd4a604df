"""The canonical spelling of patterns, by which the gateway identifies subscriptions."""

import re

_SPECIAL_LEVELS = {"+": "*", "#": "#", "": "-_"}


def canonical(pattern: str) -> str:
    """Returns the same text for all spellings of a pattern. It does not validate the pattern."""
    if pattern != "+" and "/" not in pattern:
        return re.sub(r"[^\w.*#-]", _escape, pattern, flags=re.ASCII)
    return ".".join(_segment(level) for level in pattern.split("/"))


def _segment(level: str) -> str:
    return _SPECIAL_LEVELS.get(level) or re.sub(r"-(?=_)|[^\w-]", _escape, level, flags=re.ASCII)


def _escape(found: re.Match[str]) -> str:
    return "".join(f"-_{byte:02x}" for byte in found[0].encode(errors="replace"))
