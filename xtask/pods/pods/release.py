"""Builds the image and the chart with the release tooling."""

import io
import json
import re
import shutil
import subprocess
import tarfile
import tomllib
from pathlib import Path

from dist import chart, image
from dist.release import MACHINES, Release

ROOT = Path(__file__).resolve().parents[3]


def unpack(program: Path, folder: Path) -> None:
    """Writes `chart.tgz`, and the image as `root/` and `config.json`."""
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    # Add the binary afterwards, because compressing a debug build takes longer than a scenario.
    (folder / "macula_ctl").touch()
    release = Release(version, MACHINES["x86_64"], time=0, programs=folder, root=ROOT, licences=b"")
    (folder / "chart.tgz").write_bytes(chart.build(release)[1])
    with tarfile.open(fileobj=io.BytesIO(image.build(release)[1])) as archive:
        files = {member.name: file.read() for member in archive if (file := archive.extractfile(member))}
    [manifest] = json.loads(files["manifest.json"])
    (folder / "config.json").write_text(json.dumps(json.loads(files[manifest["Config"]])["config"]))
    for layer in manifest["Layers"]:
        with tarfile.open(fileobj=io.BytesIO(files[layer])) as archive:
            archive.extractall(folder / "root", numeric_owner=True)
    shutil.copy(program, folder / "root/macula_ctl")
    # Release builds are static, but other builds need their shared libraries.
    for library in re.findall(r"(/\S+) \(0x", subprocess.run(["ldd", program], capture_output=True, text=True).stdout):
        copy = folder / "root" / library.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, copy)
