"""Command-line entry point."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from . import closed, compose, release, scenarios
from .cluster import Cluster
from .container import Image
from .mesh import Mesh
from .network import Network
from .pod import Machine

SCENARIOS = {
    scenario.__name__: scenario
    for scenario in [
        *(scenarios.start, scenarios.specified, scenarios.scale, scenarios.many, scenarios.single),
        *(scenarios.roll, scenarios.lose, scenarios.halves, scenarios.policy),
        *(scenarios.mistake, scenarios.assigned, scenarios.blocked),
        *(closed.tickets, closed.invited, closed.certificates, compose.compose),
    ]
}

# Each scenario runs in its own namespaces, which clean up its network links, mounts and processes.
UNSHARE = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--pid", "--fork", "--kill-child"]
# A shell runs as PID 1 to reap orphans. Otherwise the zombie of a timed-out probe would keep its container
# alive.
UNSHARE += ["--mount-proc", "sh", "-c", '"$@"; exit', "sh"]


def run_scenario(name: str, home: Path) -> None:
    folder = home / name
    folder.mkdir()
    cluster = Cluster(Machine(folder, Image(home), Network(folder)), home / "chart.tgz")
    SCENARIOS[name](cluster, Mesh(cluster.machine, lambda: cluster.pods))


def main() -> int:
    parser = argparse.ArgumentParser(prog="pods", description="Run the pods of the chart as processes in namespaces")
    parser.add_argument(
        "scenarios", nargs="*", metavar="SCENARIO", help=f"any of {', '.join(SCENARIOS)} [default: all]"
    )
    parser.add_argument("--program", type=Path, required=True, help="path of the macula_ctl binary")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.scenarios) - SCENARIOS.keys():
        parser.error(f"unknown scenario {', '.join(unknown)}; choose from {', '.join(SCENARIOS)}")
    if os.geteuid() != 0:
        parser.error("creating namespaces requires root")
    if options.inside:
        run_scenario(options.scenarios[0], options.inside)
        return 0
    home = Path(tempfile.mkdtemp(prefix="pods-"))
    release.unpack(options.program, home)
    failed = []
    for name in dict.fromkeys(options.scenarios or SCENARIOS):
        print(f"{name}: {SCENARIOS[name].__doc__}", flush=True)
        again = [sys.executable, "-m", "pods", name, f"--program={options.program}", f"--inside={home}"]
        if subprocess.run([*UNSHARE, *again]).returncode != 0:
            failed.append(name)
    if failed:
        print(f"failed: {', '.join(failed)}; logs and volumes are in {home}")
        return 1
    shutil.rmtree(home)
    print("all scenarios passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
