"""Collects the licences of all code that is compiled into the binaries."""

import json
import subprocess
from pathlib import Path
from typing import Any

# Common prefixes of licence file names.
NAMES = ("license", "licence", "copying", "copyright", "notice", "unlicense")

# Libraries that the compiler links statically and that `cargo metadata` does not list.
TOOLCHAIN = """\
The Rust standard library (MIT OR Apache-2.0)
The GCC runtime library (GPL-3.0-or-later WITH GCC-exception-3.1)"""


def collect(root: Path, triple: str, libc: str) -> bytes:
    """Returns each distinct licence text with the packages that use it. `libc` is the text for the C library."""
    command = ["cargo", "metadata", "--format-version", "1", "--locked", "--filter-platform", triple]
    metadata = json.loads(subprocess.run(command, cwd=root, check=True, capture_output=True).stdout)
    texts: dict[str, list[str]] = {}
    for package in sorted(
        compiled_in(metadata, "macula-ctl"), key=lambda package: (package["name"], package["version"])
    ):
        name = f"{package['name']} {package['version']} ({package['license'] or 'see its file'})"
        files = files_in(Path(package["manifest_path"]).parent)
        if not files and not package["license"]:
            raise SystemExit(f"error: {name} does not declare a licence")
        for text in [file.read_text(errors="replace").strip() for file in files] or [
            "This package has no licence file."
        ]:
            texts.setdefault(text, []).append(name)
    parts = ["\n".join(names) + "\n\n" + text for text, names in texts.items()]
    parts += [TOOLCHAIN, libc]
    return ("\n\n" + "=" * 80 + "\n\n").join(
        ["Programs and libraries that are part of Macula", *parts]
    ).encode() + b"\n"


def files_in(package: Path) -> list[Path]:
    """Returns a package's licence files, including those of vendored code in subdirectories."""
    named = (file for file in package.rglob("*") if file.name.lower().startswith(NAMES))
    return sorted(file for file in named if file.is_file() and file.suffix != ".rs")


def compiled_in(metadata: dict[str, Any], program: str) -> list[dict[str, Any]]:
    """Returns a program's transitive third-party dependencies, excluding build and dev dependencies."""
    packages = {package["id"]: package for package in metadata["packages"]}
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    waiting = [identity for identity, package in packages.items() if package["name"] == program]
    found = set(waiting)
    while waiting:
        for dependency in nodes[waiting.pop()]["deps"]:
            is_part = any(kind["kind"] is None for kind in dependency["dep_kinds"])
            if is_part and dependency["pkg"] not in found:
                found.add(dependency["pkg"])
                waiting.append(dependency["pkg"])
    return [packages[identity] for identity in found if packages[identity]["source"]]
