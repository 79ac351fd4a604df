"""Command-line entry point."""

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
from .namespaces import isolate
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
    parser.add_argument("--program", type=Path, required=True, help="path of the macula_ctl binary")
    parser.add_argument("--minutes", type=float, default=60, help="duration of the faults [default: 60]")
    parser.add_argument("--nodes", type=int, default=3, help="number of nodes [default: 3]")
    parser.add_argument("--browsers", type=int, default=2, help="number of web clients [default: 2]")
    parser.add_argument("--faults", nargs="+", choices=KINDS, default=KINDS, help="kinds of faults [default: all]")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32), help="random seed [default: random]")
    given = parser.parse_args()
    if given.nodes < 2:
        parser.error("--nodes must be at least 2")
    return Options(given.program.resolve(), given.minutes, given.nodes, given.browsers, given.faults, given.seed)


def main() -> int:
    options = parse_options()
    isolate()
    # Stop the nodes after SIGTERM too.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    home = Path(tempfile.mkdtemp(prefix="house-"))
    # Log every packet of every device.
    logging.basicConfig(filename=home / "devices.log", level=logging.DEBUG, format="%(asctime)s %(name)s %(message)s")
    print(f"seed {options.seed}; data and logs are in {home}", flush=True)
    return 0 if asyncio.run(simulate(options, home)) else 1


if __name__ == "__main__":
    sys.exit(main())
