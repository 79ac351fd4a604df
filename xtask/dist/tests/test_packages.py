"""Tests of the package contents, using small stubs in place of the binaries."""

import hashlib
import io
import json
import platform
import shlex
import shutil
import struct
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dist import archive, chart, debian, image, libc, licences, npm, programs, wheel
from dist.__main__ import version_of
from dist.release import MACHINES, Release

ROOT = Path(__file__).resolve().parents[3]
SCRIPT = b"#!/bin/sh\necho it runs\n"
HERE = next(machine for machine in MACHINES.values() if machine.kernel == platform.machine())


@pytest.fixture
def release(tmp_path: Path) -> Release:
    for kind, files in {"completions": ["bash", "fish", "zsh"], "man": ["macula_ctl.1", "macula_ctl-start.1"]}.items():
        (tmp_path / kind).mkdir()
        for file in files:
            (tmp_path / kind / file).write_text(f"{kind} {file}")
    for program in ["macula_ctl", "cargo-macula"]:
        (tmp_path / program).write_bytes(SCRIPT)
    return Release("1.2.3", MACHINES["x86_64"], 1_700_000_000, tmp_path, ROOT, "licences: ©".encode(), "2.36-9")


def names(packed: bytes) -> dict[str, int]:
    """Returns the mode of each file in a tar archive."""
    with tarfile.open(fileobj=io.BytesIO(packed)) as opened:
        return {member.name: member.mode for member in opened if member.isfile()}


def test_archive_has_one_top_level_folder(release: Release) -> None:
    name, content = archive.build(release)
    assert name == "macula-1.2.3-linux-x86_64.tar.gz"
    files = names(content)
    assert files["macula-1.2.3-linux-x86_64/macula_ctl"] == 0o755
    assert {path.split("/")[0] for path in files} == {"macula-1.2.3-linux-x86_64"}
    assert "macula-1.2.3-linux-x86_64/man/macula_ctl-start.1" in files


def members(package: bytes) -> dict[str, bytes]:
    """Returns the members of an `ar` archive."""
    assert package.startswith(b"!<arch>\n")
    found, at = {}, 8
    while at < len(package):
        name, size = package[at : at + 16].decode().strip(), int(package[at + 48 : at + 58])
        found[name] = package[at + 60 : at + 60 + size]
        at += 60 + size + size % 2
    return found


def test_debian_package_has_service_and_conffiles(release: Release) -> None:
    name, package = debian.build(release)
    assert name == "macula_1.2.3_amd64.deb"
    parts = members(package)
    assert list(parts) == ["debian-binary", "control.tar.gz", "data.tar.gz"]
    control = {"./control", "./conffiles", "./md5sums", "./postinst", "./prerm", "./postrm"}
    assert set(names(parts["control.tar.gz"])) == control
    files = names(parts["data.tar.gz"])
    assert files["./usr/bin/macula_ctl"] == 0o755
    assert "./usr/share/doc/macula/docs/reference/configuration.md" in files
    assert {file for file in files if not file.endswith(".md")} == {
        "./etc/macula/macula.toml",
        "./usr/bin/macula_ctl",
        "./usr/lib/systemd/system/macula.service",
        "./usr/share/bash-completion/completions/macula_ctl",
        "./usr/share/doc/macula/LICENCES.txt.gz",
        "./usr/share/doc/macula/NEWS.gz",
        "./usr/share/doc/macula/changelog.gz",
        "./usr/share/doc/macula/copyright",
        "./usr/share/fish/vendor_completions.d/macula_ctl.fish",
        "./usr/share/macula/discovery.py",
        "./usr/share/macula/upgrade-sites",
        "./usr/share/man/man1/macula_ctl-start.1.gz",
        "./usr/share/man/man1/macula_ctl.1.gz",
        "./usr/share/zsh/vendor-completions/_macula_ctl",
    }


@pytest.mark.parametrize(
    ("name", "address", "maintainer"),
    [
        ("", "", "The Macula authors <nobody@macula.invalid>"),
        ("Ada", "ada@example.org", "Ada <ada@example.org>"),
        ("", "Ada <ada@example.org>", "Ada <ada@example.org>"),
    ],
)
def test_the_debian_package_names_its_maintainer_and_its_c_library(
    release: Release, monkeypatch: pytest.MonkeyPatch, name: str, address: str, maintainer: str
) -> None:
    monkeypatch.setenv("DEBFULLNAME", name)
    monkeypatch.setenv("DEBEMAIL", address)
    assert {f"Maintainer: {maintainer}", "Built-Using: glibc (= 2.36-9)"} <= set(debian.fields(release, 1).split("\n"))
    assert f" -- {maintainer}  " in debian.changelog(release)


def contents(packed: bytes) -> dict[str, bytes]:
    """Returns the content of each file in a tar archive."""
    with tarfile.open(fileobj=io.BytesIO(packed)) as opened:
        return {member.name: file.read() for member in opened if (file := opened.extractfile(member))}


def image_settings(release: Release) -> Any:
    blobs = contents(image.build(release)[1])
    return json.loads(blobs[json.loads(blobs["manifest.json"])[0]["Config"]])


def test_image_blobs_match_their_digests(release: Release) -> None:
    blobs = contents(image.build(release)[1])
    for path, blob in blobs.items():
        if path.startswith("blobs/"):
            assert path == f"blobs/sha256/{hashlib.sha256(blob).hexdigest()}"
    manifest = json.loads(blobs["manifest.json"])[0]
    settings = json.loads(blobs[manifest["Config"]])
    assert settings["config"]["StopSignal"] == "SIGTERM"
    assert names(blobs[manifest["Layers"][0]])["macula_ctl"] == 0o755


def test_dockerfile_has_the_settings_of_the_released_image(release: Release) -> None:
    stage = (ROOT / "Dockerfile").read_text().split("\nFROM scratch\n")[1].replace("\\\n", "")
    found = dict(line.split(" ", 1) for line in stage.splitlines() if line and not line.startswith("#"))
    del found["COPY"]
    settings = {
        "User": found.pop("USER"),
        "Env": found.pop("ENV").split(),
        "Entrypoint": json.loads(found.pop("ENTRYPOINT")),
        "Cmd": json.loads(found.pop("CMD")),
        "WorkingDir": found.pop("WORKDIR"),
        "ExposedPorts": {port: {} for port in found.pop("EXPOSE").split()},
        "Volumes": {found.pop("VOLUME"): {}},
        "StopSignal": found.pop("STOPSIGNAL"),
        "Labels": dict(label.split("=", 1) for label in shlex.split(found.pop("LABEL"))),
    }
    assert not found
    assert settings == image_settings(replace(release, version=version_of(ROOT)))["config"]


def test_dockerfile_builds_with_the_oldest_supported_rust() -> None:
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["rust-version"]
    assert f" docker.io/library/rust:{version}-" in (ROOT / "Dockerfile").read_text()


@pytest.mark.parametrize(
    ("machine", "deb", "tag", "cpu", "platform_of_image"),
    [("aarch64", "arm64", "aarch64", "arm64", ("arm64", None)), ("armv7", "armhf", "armv7l", "arm", ("arm", "v7"))],
)
def test_arm_packages_use_the_names_of_their_installers(
    release: Release, machine: str, deb: str, tag: str, cpu: str, platform_of_image: tuple[str, str | None]
) -> None:
    release = replace(release, machine=MACHINES[machine])
    assert archive.build(release)[0] == f"macula-1.2.3-linux-{machine}.tar.gz"
    assert f"\nArchitecture: {deb}\n" in debian.fields(release, 1)
    assert f"-manylinux2014_{tag}." in wheel.build(release)[0]
    assert json.loads(contents(npm.build(release)[1])["package/package.json"])["cpu"] == [cpu]
    settings = image_settings(release)
    assert (settings["architecture"], settings.get("variant")) == platform_of_image


@pytest.mark.parametrize("system", ["manylinux2014", "musllinux_1_1"])
def test_pip_installs_the_program(release: Release, tmp_path: Path, system: str) -> None:
    name, content = wheel.build(release)
    platforms = name.removesuffix(".whl").split("-")[-1].split(".")
    assert platforms == sorted(platforms)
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
        f"--platform={system}_x86_64",
        "--target",
        str(tmp_path / "there"),
    ]
    subprocess.run([*pip, str(tmp_path / name)], check=True)
    assert subprocess.check_output([tmp_path / "there/bin/macula_ctl"]) == b"it runs\n"


def test_npm_package_has_a_default_command(release: Release) -> None:
    _, content = npm.build(release)
    with tarfile.open(fileobj=io.BytesIO(content)) as opened:
        manifest = opened.extractfile("package/package.json")
        assert manifest
        described = json.load(manifest)
    assert names(content)[f"package/{described['bin'][described['name']]}"] == 0o755


def test_chart_version_matches_workspace() -> None:
    """The chart, the Compose file and the install guide must match the version in Cargo.toml."""
    manifest = tomllib.loads((ROOT / "Cargo.toml").read_text())
    version = manifest["workspace"]["package"]["version"]
    described = (ROOT / "xtask/dist/chart/Chart.yaml").read_text()
    assert f"\nversion: {version}\n" in described and f'\nappVersion: "{version}"\n' in described
    assert f"MACULA_VERSION:-{version}}}" in (ROOT / "xtask/dist/compose.yaml").read_text()
    assert f" macula/macula:{version}\n" in (ROOT / "docs/how-to/install.md").read_text()


def test_a_version_that_pip_and_apt_would_misread_is_refused(tmp_path: Path) -> None:
    (tmp_path / "Cargo.toml").write_text('workspace.package.version = "1.2.3"')
    assert version_of(tmp_path) == "1.2.3"
    (tmp_path / "Cargo.toml").write_text('workspace.package.version = "1.2.3-rc.1"')
    with pytest.raises(SystemExit, match="release version must be"):
        version_of(tmp_path)


def test_binaries_must_be_static_and_match_the_architecture(release: Release) -> None:
    def compile_with(name: str, *options: str) -> None:
        command = ["cc", *options, "-x", "c", "-", "-o", str(release.programs / name)]
        subprocess.run(command, input=b"int main(void) { return 0; }", check=True)

    release = replace(release, machine=HERE)
    with pytest.raises(SystemExit, match="macula_ctl is not a program"):
        programs.check(release)
    compile_with("macula_ctl", "-static")
    compile_with("cargo-macula")
    with pytest.raises(SystemExit, match="cargo-macula needs shared libraries"):
        programs.check(release)
    compile_with("cargo-macula", "-static-pie", "-fPIE")
    programs.check(release)
    other = next(machine for machine in MACHINES.values() if machine != HERE)
    with pytest.raises(SystemExit, match=f"not a program for Linux on {other.name}"):
        programs.check(replace(release, machine=other))


def test_32_bit_binaries_must_be_static(release: Release) -> None:
    def write_with(*segments: int) -> None:
        header = struct.pack("<16sHHIIIIIHHH6x", b"\x7fELF\x01\x01", 2, 40, 1, 0, 52, 0, 0, 52, 32, len(segments))
        for name in programs.NAMES:
            (release.programs / name).write_bytes(header + b"".join(struct.pack("<I28x", kind) for kind in segments))

    release = replace(release, machine=MACHINES["armv7"])
    write_with(1, 1)
    programs.check(release)
    with pytest.raises(SystemExit, match="not a program for Linux on aarch64"):
        programs.check(replace(release, machine=MACHINES["aarch64"]))
    write_with(1, programs.PT_INTERP)
    with pytest.raises(SystemExit, match="needs shared libraries"):
        programs.check(release)


def test_licences_of_vendored_code_are_found(tmp_path: Path) -> None:
    (tmp_path / "src/spin").mkdir(parents=True)
    for file in ["LICENSE-MIT", "README.md", "src/notice.rs", "src/spin/LICENSE"]:
        (tmp_path / file).touch()
    assert licences.files_in(tmp_path) == [tmp_path / "LICENSE-MIT", tmp_path / "src/spin/LICENSE"]


@pytest.mark.skipif(not shutil.which("dpkg-query"), reason="releases are made on Debian or Ubuntu")
def test_the_c_library_is_named_with_its_version_and_all_its_notices() -> None:
    found = libc.find(HERE)
    assert found.version.startswith(platform.libc_ver()[1] + "-")
    for words in [f"glibc-source {found.version} ", "University of California", "GNU LESSER GENERAL PUBLIC LICENSE"]:
        assert words in found.licence


def test_packages_are_reproducible(release: Release) -> None:
    for kind in (archive, debian, image, chart, wheel, npm):
        assert kind.build(release) == kind.build(release)
