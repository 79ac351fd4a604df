"""Encoding of payloads and messages in the gateway's JSON format."""

import base64
import json
import math
from datetime import UTC, datetime, timedelta
from typing import Any

from ._errors import MaculaError

MESSAGE_BYTES_MAX = 8 * 1024 * 1024
"""Maximum message size, unless the gateway announces another. It closes the connection if this is exceeded."""

RECEIVED_BYTES_MAX = 128 * 1024 * 1024
"""Maximum size of a received message, which may come from a node with a higher limit than the gateway's."""

Content = Any
"""A payload: `str`, bytes, or any JSON-serializable value."""


def encode(content: Content) -> dict[str, Any]:
    if isinstance(content, str):
        return {"encoding": "text", "payload": content}
    if isinstance(content, (bytes, bytearray, memoryview)):
        return {"encoding": "base64", "payload": base64.b64encode(content).decode()} if len(content) else {}
    return {"encoding": "json", "payload": content}


def decode(message: dict[str, Any]) -> Content:
    payload = message.get("payload")
    return base64.b64decode(payload) if message.get("encoding") == "base64" and payload is not None else payload


def encode_value(value: Content) -> dict[str, Any]:
    """Encodes a value that is stored without a media type. Text is quoted only if it would be taken for JSON."""
    if isinstance(value, (bytes, bytearray, memoryview)):
        return encode(value)
    if isinstance(value, str) and decode_value(encode(value)) is value:
        return encode(value)
    try:
        # The elements of a set are compared as bytes, so this matches JavaScript's spelling.
        return encode(json.dumps(value, allow_nan=False, ensure_ascii=False, separators=(",", ":")))
    except ValueError as error:
        raise MaculaError("invalid", f"the value cannot be encoded as JSON: {error}") from error


def decode_value(stored: dict[str, Any]) -> Content:
    """Decodes a value that is stored without a media type: as JSON if possible, and otherwise as text or bytes."""
    content = decode(stored)
    try:
        # `int` refuses `NaN` and `Infinity`, which are not JSON.
        return json.loads(content, parse_constant=int) if stored["encoding"] == "text" else content
    except (ValueError, RecursionError):
        return content


def decode_time(unix_ms: int) -> datetime:
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=unix_ms)


def milliseconds(name: str, seconds: float | None) -> int | None:
    if seconds is None:
        return None
    if not math.isfinite(seconds):
        raise ValueError(f"`{name}` must be a finite number of seconds, not {seconds}")
    return round(seconds * 1000)


def serialize(message: dict[str, Any], bytes_max: int = MESSAGE_BYTES_MAX) -> str:
    """Encodes a message as JSON. Raises if the gateway would be unable to parse it and respond."""
    try:
        text = json.dumps(message, allow_nan=False)
    except ValueError as error:
        raise MaculaError("invalid", f"the content cannot be encoded as JSON: {error}") from error
    if len(text) > bytes_max:
        raise MaculaError("invalid", f"the encoded message is too large: the limit is {bytes_max >> 20} MiB")
    return text


def parse(text: str | bytes) -> Any:
    """Parses a message, tolerating huge integers. A failure would recur each time the message is redelivered."""
    try:
        return json.loads(text)
    except ValueError:
        return json.loads(text, parse_int=_integer)


def _integer(digits: str) -> int | float:
    """Parses an integer, falling back to a float if it exceeds Python's limit on digits."""
    try:
        return int(digits)
    except ValueError:
        return float(digits)
