"""Serves `math.sum` to the mesh. Try it with `macula_ctl call math.sum '[1, 2, 3]'`."""

import asyncio
import sys

import macula


def add(call: macula.Call) -> float:
    """Returns the sum of a list of numbers. Any exception is reported to the caller."""
    return float(sum(call.content))


async def main(address: str) -> None:
    async with macula.connect(address) as mesh:
        await mesh.serve("math.sum", add)
        print("answering math.sum; press Ctrl-C to stop", flush=True)
        await mesh.closed()


if __name__ == "__main__":
    try:
        asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "ws://127.0.0.1:8081"))
    except macula.MaculaError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        pass
