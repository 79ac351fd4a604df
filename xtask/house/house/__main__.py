"""Entry point for `cargo xtask house`, which documents the options and provides the namespaces."""

import argparse
import asyncio
import logging
import random
import signal
import sys
import tempfile
from pathlib import Path

from .faults import KINDS
from .house import House, Options
from .report import report


async def simulate(options: Options, home: Path) -> bool:
    house = House(options, home)
    try:
        await house.run()
    finally:
        await house.close()
    return report(house)


def parse_options() -> Options:
    parser = argparse.ArgumentParser(prog="house", description="Simulate a smart home while injecting faults")
    parser.add_argument("--program", type=Path, required=True)
    parser.add_argument("--minutes", type=float, required=True)
    parser.add_argument("--nodes", type=int, required=True)
    parser.add_argument("--faults", nargs="*", choices=KINDS)
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    given = parser.parse_args()
    if given.nodes < 2:
        parser.error("--nodes must be at least 2")
    return Options(given.program.resolve(), given.minutes, given.nodes, given.faults or KINDS, given.seed)


def main() -> int:
    options = parse_options()
    # Stop the nodes after SIGTERM too.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    home = Path(tempfile.mkdtemp(prefix="house-"))
    # Log every packet of every device.
    logging.basicConfig(filename=home / "devices.log", level=logging.DEBUG, format="%(asctime)s %(name)s %(message)s")
    print(f"seed {options.seed}; data and logs are in {home}", flush=True)
    return 0 if asyncio.run(simulate(options, home)) else 1


if __name__ == "__main__":
    sys.exit(main())
