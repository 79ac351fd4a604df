"""Command-line entry point."""

import argparse
import asyncio
import logging
import random
import sys
import tempfile
from pathlib import Path

from .house import House

FAULTS_SHOWN = 20


async def simulate(program: Path, home: Path, nodes: int, browsers: int, minutes: float) -> list[str]:
    house = House(program, home, nodes, browsers)
    try:
        return await house.run(minutes)
    finally:
        await house.close()


def main() -> int:
    parser = argparse.ArgumentParser(prog="house", description="Simulate a smart home while killing its nodes")
    parser.add_argument("--program", type=Path, required=True, help="path of the macula_ctl binary")
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--nodes", type=int, default=3, help="number of nodes [default: 3]")
    parser.add_argument("--browsers", type=int, default=2, help="number of web clients [default: 2]")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32), help="random seed [default: random]")
    options = parser.parse_args()
    random.seed(options.seed)
    home = Path(tempfile.mkdtemp(prefix="house-"))
    # Log every packet of every device.
    logging.basicConfig(filename=home / "devices.log", level=logging.DEBUG, format="%(asctime)s %(name)s %(message)s")
    print(f"seed {options.seed}; data and logs are in {home}", flush=True)
    faults = asyncio.run(simulate(options.program, home, options.nodes, options.browsers, options.minutes))
    (home / "faults.txt").write_text("\n".join(faults))
    print(*faults[:FAULTS_SHOWN], sep="\n")
    print(f"{len(faults)} faults: see faults.txt in that directory" if faults else "every message is accounted for")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
