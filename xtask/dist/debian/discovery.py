#!/usr/bin/env python3
"""Passes the sites' discovery messages on to a Home Assistant at the server, each confined to its site.

Needs mosquitto's clients, and an MQTT port on this machine. See docs/how-to/connect-an-application.md.
"""

import argparse
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import IO, Any

FILTERS = ["sites/+/homeassistant/+/+/config", "sites/+/homeassistant/+/+/+/config"]
TOPIC = re.compile(r"sites/([\w.-]+)/homeassistant/(\w+)/(?:([\w-]+)/)?([\w-]+)/config", re.ASCII)

# Home Assistant accepts each key in full and abbreviated.
TOPIC_KEY = re.compile(r"(.*_)?t|.*topic", re.DOTALL)
ID_KEYS = {"unique_id", "uniq_id", "object_id", "obj_id", "identifiers", "ids", "via_device", "group", "grp"}
ENTITY_ID_KEYS = {"default_entity_id", "def_ent_id"}
CONNECTION_KEYS = {"connections", "cns"}
BASE_KEY = "~"

# The base is copied into every topic, which could expand a payload to gigabytes.
BASE_LENGTH_MAX = 256
VALUES_MAX = 10_000


def qualified(site: str, name: object) -> str:
    """Returns a name that no other site can produce, using only the characters of a discovery topic."""
    return site.replace("_", "_u").replace(".", "_d") + f"__{name}"


def confined_topic(site: str, topic: str, base: str | None) -> str:
    if base is not None and topic.startswith(BASE_KEY):
        topic = base + topic[1:]
    elif base is not None and topic.endswith(BASE_KEY):
        topic = topic[:-1] + base
    return f"sites/{site}/{topic}"


def confined(site: str, value: Any, key: str = "", base: str | None = None) -> Any:
    """Returns a part of a configuration, with its topics under the site's prefix and its ids qualified."""
    if isinstance(value, dict):
        base = str(value[BASE_KEY]) if BASE_KEY in value else base
        if base is not None and len(base) > BASE_LENGTH_MAX:
            raise ValueError(f"`{BASE_KEY}` has more than {BASE_LENGTH_MAX} characters")
        return {name: confined(site, part, name, base) for name, part in value.items() if name != BASE_KEY}
    if isinstance(value, list):
        if key in CONNECTION_KEYS:
            # Devices with equal connections would be merged. Home Assistant normalises only the known kinds.
            return [[qualified(site, kind), address] for kind, address in value]
        return [confined(site, part, key, base) for part in value]
    if value is None or (value == "" and key not in ID_KEYS):
        return value
    if TOPIC_KEY.fullmatch(key):
        return confined_topic(site, str(value), base)
    if key in ENTITY_ID_KEYS:
        domain, separator, name = str(value).partition(".")
        return f"{domain}.{qualified(site, name)}" if separator else qualified(site, value)
    return qualified(site, value) if key in ID_KEYS else value


def count_values(value: Any) -> int:
    parts = value.values() if isinstance(value, dict) else value if isinstance(value, list) else []
    return 1 + sum(map(count_values, parts))


def convert(topic: str, payload: bytes) -> tuple[str, bytes]:
    """Returns the message for the server's Home Assistant. Raises ValueError if this is no discovery message."""
    match = TOPIC.fullmatch(topic)
    if match is None:
        raise ValueError("Home Assistant accepts only letters, digits, `_` and `-` in its ids")
    site, component, node, entity = match.groups()
    topic = f"homeassistant/{component}/{qualified(site, node or '')}/{entity}/config"
    if not payload:
        return topic, payload
    try:
        configuration = json.loads(payload)
        if not isinstance(configuration, dict):
            raise ValueError("the payload is not a JSON object")
        if count_values(configuration) > VALUES_MAX:
            raise ValueError(f"the payload has more than {VALUES_MAX} values")
        text = json.dumps(confined(site, configuration), separators=(",", ":"), allow_nan=False)
        return topic, text.encode()
    except (RecursionError, TypeError) as error:
        raise ValueError(f"the payload is malformed: {error}") from error


def messages(stream: IO[bytes]) -> Iterator[tuple[str, bytes]]:
    """Parses lines with a topic and a payload in hexadecimal. A topic may contain line breaks, but no NUL."""
    topic = b""
    for line in stream:
        end, separator, payload = line.partition(b"\0")
        topic += end
        if separator:
            yield topic.decode(errors="replace"), bytes.fromhex(payload.decode())
            topic = b""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("-p", "--port", default="1883", help="the server's MQTT port")
    parser.add_argument("--once", action="store_true", help="pass on one message, and wait at most 10 s for it")
    options = parser.parse_args()
    connection = ["-p", options.port, "-q", "1"]
    # The persistent session keeps the removals that happen while this program is down.
    session = ["-C", "1", "-W", "10"] if options.once else ["-c", "-i", "macula-discovery"]
    filters = [word for pattern in FILTERS for word in ("-t", pattern)]
    subscribe = ["mosquitto_sub", *connection, *session, *filters, "-F", r"%t\0%x"]
    with subprocess.Popen(subscribe, stdout=subprocess.PIPE) as subscriber:
        assert subscriber.stdout is not None
        for source, content in messages(subscriber.stdout):
            try:
                topic, payload = convert(source, content)
            except ValueError as error:
                print(f"skipped {source!r}: {error}", file=sys.stderr)
                continue
            publish = ["mosquitto_pub", *connection, "-r", "-t", topic, "-s" if payload else "-n"]
            if subprocess.run(publish, input=payload, check=False).returncode != 0:
                print(f"could not pass on {source!r}", file=sys.stderr)
    return subscriber.returncode


if __name__ == "__main__":
    sys.exit(main())
