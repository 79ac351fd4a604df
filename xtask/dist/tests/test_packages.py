"""What is in the packages, made of small stand-ins for the programs."""

import hashlib
import io
import json
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest

from dist import archive, chart, debian, image, npm, wheel
from dist.release import MACHINES, Release

ROOT = Path(__file__).resolve().parents[3]
SCRIPT = b"#!/bin/sh\necho it runs\n"


@pytest.fixture
def release(tmp_path: Path) -> Release:
    for kind, files in {"completions": ["bash", "fish", "zsh"], "man": ["macula_ctl.1", "macula_ctl-start.1"]}.items():
        (tmp_path / kind).mkdir()
        for file in files:
            (tmp_path / kind / file).write_text(f"{kind} {file}")
    for program in ["macula_ctl", "cargo-macula"]:
        (tmp_path / program).write_bytes(SCRIPT)
    return Release("1.2.3", MACHINES["x86_64"], 1_700_000_000, tmp_path, ROOT, "licences: ©".encode())


def names(packed: bytes) -> dict[str, int]:
    """Files of an archive, and their modes."""
    with tarfile.open(fileobj=io.BytesIO(packed)) as opened:
        return {member.name: member.mode for member in opened if member.isfile()}


def test_the_archive_has_all_in_one_folder(release: Release) -> None:
    name, content = archive.build(release)
    assert name == "macula-1.2.3-linux-x86_64.tar.gz"
    files = names(content)
    assert files["macula-1.2.3-linux-x86_64/macula_ctl"] == 0o755
    assert {path.split("/")[0] for path in files} == {"macula-1.2.3-linux-x86_64"}
    assert "macula-1.2.3-linux-x86_64/man/macula_ctl-start.1" in files


def members(package: bytes) -> dict[str, bytes]:
    """Files of an `ar` archive."""
    assert package.startswith(b"!<arch>\n")
    found, at = {}, 8
    while at < len(package):
        name, size = package[at : at + 16].decode().strip(), int(package[at + 48 : at + 58])
        found[name] = package[at + 60 : at + 60 + size]
        at += 60 + size + size % 2
    return found


def test_the_debian_package_has_a_service_and_keeps_what_operators_change(release: Release) -> None:
    name, package = debian.build(release)
    assert name == "macula_1.2.3_amd64.deb"
    parts = members(package)
    assert list(parts) == ["debian-binary", "control.tar.gz", "data.tar.gz"]
    control = {"./control", "./conffiles", "./md5sums", "./postinst", "./prerm", "./postrm"}
    assert set(names(parts["control.tar.gz"])) == control
    files = names(parts["data.tar.gz"])
    assert files["./usr/bin/macula_ctl"] == 0o755
    assert set(files) == {
        "./etc/macula/macula.toml",
        "./usr/bin/macula_ctl",
        "./usr/lib/systemd/system/macula.service",
        "./usr/share/bash-completion/completions/macula_ctl",
        "./usr/share/doc/macula/LICENCES.txt.gz",
        "./usr/share/doc/macula/NEWS.gz",
        "./usr/share/doc/macula/changelog.gz",
        "./usr/share/doc/macula/copyright",
        "./usr/share/fish/vendor_completions.d/macula_ctl.fish",
        "./usr/share/man/man1/macula_ctl-start.1.gz",
        "./usr/share/man/man1/macula_ctl.1.gz",
        "./usr/share/zsh/vendor-completions/_macula_ctl",
    }


def test_the_image_is_what_its_digests_say(release: Release) -> None:
    _, content = image.build(release)
    with tarfile.open(fileobj=io.BytesIO(content)) as opened:
        blobs = {member.name: file.read() for member in opened if (file := opened.extractfile(member))}
    for path, blob in blobs.items():
        if path.startswith("blobs/"):
            assert path == f"blobs/sha256/{hashlib.sha256(blob).hexdigest()}"
    manifest = json.loads(blobs["manifest.json"])[0]
    settings = json.loads(blobs[manifest["Config"]])
    assert settings["config"]["StopSignal"] == "SIGTERM"
    assert names(blobs[manifest["Layers"][0]])["macula_ctl"] == 0o755


def test_pip_installs_the_program(release: Release, tmp_path: Path) -> None:
    name, content = wheel.build(release)
    (tmp_path / name).write_bytes(content)
    assert zipfile.ZipFile(tmp_path / name).testzip() is None
    pip = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--no-index",
        "--no-deps",
        "--prefix",
        str(tmp_path / "there"),
    ]
    subprocess.run([*pip, str(tmp_path / name)], check=True)
    assert subprocess.check_output([tmp_path / "there/bin/macula_ctl"]) == b"it runs\n"


def test_npm_finds_a_command_of_the_package_s_name(release: Release) -> None:
    _, content = npm.build(release)
    with tarfile.open(fileobj=io.BytesIO(content)) as opened:
        manifest = opened.extractfile("package/package.json")
        assert manifest
        described = json.load(manifest)
    assert names(content)[f"package/{described['bin'][described['name']]}"] == 0o755


def test_the_chart_is_of_the_program_s_version() -> None:
    """Cargo.toml has the version of both."""
    manifest = tomllib.loads((ROOT / "Cargo.toml").read_text())
    version = manifest["workspace"]["package"]["version"]
    described = (ROOT / "xtask/dist/chart/Chart.yaml").read_text()
    assert f"\nversion: {version}\n" in described and f'\nappVersion: "{version}"\n' in described
    assert f"MACULA_VERSION:-{version}}}" in (ROOT / "xtask/dist/compose.yaml").read_text()


def test_the_same_files_make_the_same_bytes(release: Release) -> None:
    for kind in (archive, debian, image, chart, wheel, npm):
        assert kind.build(release) == kind.build(release)
