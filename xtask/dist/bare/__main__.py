"""`python -m bare`: see `cargo xtask bare`."""

import argparse
import os
import shutil
from pathlib import Path

from . import installs
from .commands import Failed, documented_commands
from .image import image
from .roots import Roots
from .system import booted
from .upgrade import upgrade

# Root file system and test function of each trial.
ON_DEBIAN = {
    "deb": (Roots.bare, installs.deb),
    "archive": (Roots.bare, installs.archive),
    "pip": (Roots.with_installers, installs.pip),
    "npm": (Roots.with_installers, installs.npm),
    "npx": (Roots.with_installers, installs.npx),
    "upgrade": (Roots.bare, upgrade),
}
# Required programs and the Debian packages that provide them.
TOOLS_FOR_DEBIAN = {"debootstrap": "debootstrap", "systemd-nspawn": "systemd-container"}
TOOLS_FOR_IMAGE = {"podman": "podman", "runc": "runc", "skopeo": "skopeo"}


def main() -> None:
    parser = argparse.ArgumentParser(prog="bare", description="Test a release on a fresh Debian.")
    parser.add_argument("trials", nargs="*", default=[*ON_DEBIAN, "image"])
    parser.add_argument("--release", type=Path, required=True)
    parser.add_argument("--cache", type=Path, required=True)
    parser.add_argument("--suite", required=True)
    parser.add_argument("--mirror")
    options = parser.parse_args()
    need(options.release, options.trials)
    roots = Roots(options.cache, options.suite, options.mirror)
    failed = 0
    for name in options.trials:
        try:
            print(f"{name:8} {attempt(name, roots, options.release)}")
        except Failed as problem:
            print(f"{name:8} FAILED: {problem}")
            failed += 1
    print(f"bare: {len(options.trials) - failed} passed, {failed} failed")
    raise SystemExit(1 if failed else 0)


def need(release: Path, trials: list[str]) -> None:
    if not (release / "SHA256SUMS").is_file():
        raise SystemExit(f"error: {release} has no release: run `cargo xtask dist`")
    if os.geteuid() != 0:
        raise SystemExit("error: booting a container requires root: run this with sudo")
    tools = [TOOLS_FOR_IMAGE if name == "image" else TOOLS_FOR_DEBIAN for name in trials]
    missing = {package for some in tools for tool, package in some.items() if not shutil.which(tool)}
    if missing:
        raise SystemExit(f"error: tools are missing: run `apt install {' '.join(sorted(missing))}`")


def attempt(name: str, roots: Roots, release: Path) -> str:
    if name == "image":
        return image(release)
    root, trial = ON_DEBIAN[name]
    with booted(root(roots), release) as system:
        system.shell(documented_commands("Check the files"))
        try:
            return trial(system)
        except Failed as problem:
            raise Failed(f"{problem}\n{system.logs()}") from None


if __name__ == "__main__":
    main()
