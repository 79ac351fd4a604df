"""`python -m dist`: see `cargo xtask dist`, which builds the programs first."""

import argparse
import hashlib
import os
import re
import subprocess
import tomllib
from pathlib import Path

from . import archive, chart, debian, image, libc, licences, npm, programs, wheel
from .release import MACHINES, Release


def main() -> None:
    parser = argparse.ArgumentParser(prog="dist", description="Build release packages from a folder of binaries.")
    parser.add_argument("programs", type=Path, help="folder with macula_ctl, cargo-macula, man and completions")
    parser.add_argument("--machine", choices=MACHINES, default="x86_64")
    output = parser.add_mutually_exclusive_group(required=True)
    output.add_argument("--out", type=Path, help="folder for all packages")
    output.add_argument("--image-layer", type=Path, help="tar archive for the image's files only")
    options = parser.parse_args()
    root = Path(__file__).resolve().parents[3]
    machine = MACHINES[options.machine]
    linked = libc.find(machine)
    release = Release(
        version=version_of(root),
        machine=machine,
        time=changed_at(root),
        programs=options.programs,
        root=root,
        licences=licences.collect(root, machine.triple, linked.licence),
        libc=linked.version,
    )
    programs.check(release)
    if options.image_layer:
        options.image_layer.write_bytes(image.files_of(release))
        return
    options.out.mkdir(parents=True, exist_ok=True)
    for kind in (archive, debian, image, chart, wheel, npm):
        name, content = kind.build(release)
        (options.out / name).write_bytes(content)
        print(f"{len(content) / 1e6:6.1f} MB  {name}")
    files = sorted(file for file in options.out.iterdir() if file.is_file() and file.name != "SHA256SUMS")
    sums = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files]
    (options.out / "SHA256SUMS").write_text("".join(sums))


def version_of(root: Path) -> str:
    version: str = tomllib.loads((root / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    # With a suffix like `-rc.1`, pip would reject the wheel's name and apt would sort it after the release.
    if not re.fullmatch(r"\d+\.\d+\.\d+", version):
        raise SystemExit(f"error: a release version must be MAJOR.MINOR.PATCH, not {version}")
    return version


def changed_at(root: Path) -> int:
    """Returns `SOURCE_DATE_EPOCH` or the commit time:
    https://reproducible-builds.org/specs/source-date-epoch/
    """
    epoch = os.environ.get("SOURCE_DATE_EPOCH")
    if epoch:
        return int(epoch)
    command = ["git", "log", "-1", "--format=%ct"]
    return int(subprocess.run(command, cwd=root, check=True, capture_output=True, text=True).stdout)


if __name__ == "__main__":
    main()
