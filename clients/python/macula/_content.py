"""Contents of messages, calls and answers, as the gateway writes them."""

import base64
import json
from typing import Any

from ._errors import MaculaError

MESSAGE_BYTES_MAX = 8 * 1024 * 1024
"""The gateway closes a connection on which a longer message comes."""

Content = Any
"""Text (`str`), bytes, or whatever JSON can hold."""


def encode(content: Content) -> dict[str, Any]:
    if isinstance(content, str):
        return {"encoding": "text", "payload": content}
    if isinstance(content, (bytes, bytearray, memoryview)):
        return {"encoding": "base64", "payload": base64.b64encode(content).decode()} if len(content) else {}
    return {"encoding": "json", "payload": content}


def decode(message: dict[str, Any]) -> Content:
    payload = message.get("payload")
    return base64.b64decode(payload) if message.get("encoding") == "base64" and payload is not None else payload


def serialize(message: dict[str, Any]) -> str:
    """Raises for what the gateway could not read, and so could not answer."""
    try:
        text = json.dumps(message, allow_nan=False)
    except ValueError as error:
        raise MaculaError("invalid", f"this cannot be sent as JSON: {error}") from error
    if len(text) > MESSAGE_BYTES_MAX:
        raise MaculaError("invalid", "the content is too long: it may have up to 1 MiB")
    return text


def parse(text: str | bytes) -> Any:
    """Reads a message of the gateway. One that raised would be sent again after each reconnect."""
    try:
        return json.loads(text)
    except ValueError:
        return json.loads(text, parse_int=_integer)


def _integer(digits: str) -> int | float:
    """Python refuses to convert integers with thousands of digits."""
    try:
        return int(digits)
    except ValueError:
        return float(digits)
