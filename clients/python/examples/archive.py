"""Stores each reading in SQLite exactly once: `python archive.py ws://127.0.0.1:8081 readings.db 'meter.#'`."""

import asyncio
import json
import sqlite3
import sys

import macula


async def main(address: str, path: str, pattern: str) -> None:
    database = sqlite3.connect(path)
    database.execute(
        "CREATE TABLE IF NOT EXISTS readings "
        "(sequence, time, is_uncertain, topic, value NUMERIC, UNIQUE (sequence, topic, value))"
    )
    async with macula.connect(address) as mesh:
        async for message in await mesh.subscribe(pattern, durable="sqlite"):
            value = message.content if isinstance(message.content, (str, bytes)) else json.dumps(message.content)
            time = message.time and message.time.isoformat(timespec="milliseconds")
            # The next iteration acknowledges the message. After a crash before that, the row already exists.
            with database:
                row = (message.sequence, time, message.is_time_uncertain, message.topic, value)
                database.execute("INSERT OR IGNORE INTO readings VALUES (?, ?, ?, ?, ?)", row)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
