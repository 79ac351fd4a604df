"""Runs a job in one process at a time. Start `python leader.py ws://127.0.0.1:8081 NAME` at several sites."""

import asyncio
import sys

import macula


async def main(address: str, name: str) -> None:
    async with macula.connect(address) as mesh:
        while True:
            try:
                async with mesh.election("reporter").campaign(name, ttl=3) as lease:
                    print("leading", flush=True)
                    while lease.is_held:
                        await mesh.log("reports").append(name, token=lease.token)
                        await asyncio.sleep(1)
            except macula.MaculaError as error:
                if error.code == "forbidden":
                    raise
                print(f"stopped: {error}", flush=True)
                await asyncio.sleep(1)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
