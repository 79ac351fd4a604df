"""Tests the Debian maintainer scripts with stub commands. `cargo xtask bare` runs them on a real system."""

import shutil
import subprocess
from pathlib import Path

import pytest

DEBIAN = Path(__file__).resolve().parents[1] / "debian"

# Like the real commands, these stubs fail on a duplicate group and on a user whose group is missing.
COMMANDS = {
    "getent": 'test -e "$1"',
    "groupadd": "test ! -e group && : >group",
    "useradd": 'case "$*" in *--user-group*) groupadd ;; *) test -e group ;; esac && : >passwd',
    "install": "test -e passwd && mkdir data",
    "chgrp": "test -e group",
    "mountpoint": "test -e mounted",
    "deb-systemd-helper": "",
}


def run(system: Path, script: str, *arguments: str) -> None:
    """Runs a script in the directory `system`, which has no systemd and stores its data in `data`."""
    commands = system / "bin"
    commands.mkdir(exist_ok=True)
    for name, body in COMMANDS.items():
        (commands / name).write_text(f"#!/bin/sh\n{body}\n")
        (commands / name).chmod(0o755)
    for name in ["chmod", "find", "mkdir", "rm"]:
        (commands / name).symlink_to(str(shutil.which(name)))
    text = (DEBIAN / script).read_text().replace("/var/lib/macula", "data").replace("/run/systemd", "systemd")
    text = text.replace("/etc/macula", "etc")
    subprocess.run(["/bin/sh", "-c", text, script, *arguments], cwd=system, env={"PATH": str(commands)}, check=True)


@pytest.mark.parametrize("present", [[], ["group"], ["group", "passwd"]])
def test_postinst_creates_missing_user_and_directory(present: list[str], tmp_path: Path) -> None:
    for name in present:
        (tmp_path / name).touch()
    run(tmp_path, "postinst", "configure")
    assert (tmp_path / "passwd").exists() and (tmp_path / "data").is_dir()


@pytest.mark.parametrize(("previous_version", "mode"), [("", 0o640), ("0.3.0", 0o644)])
def test_postinst_restricts_only_a_new_configuration(previous_version: str, mode: int, tmp_path: Path) -> None:
    file = tmp_path / "etc/macula.toml"
    file.parent.mkdir()
    file.touch()
    file.chmod(0o644)
    run(tmp_path, "postinst", "configure", previous_version)
    assert file.stat().st_mode & 0o777 == mode


@pytest.mark.parametrize("is_mounted", [False, True])
def test_purge_deletes_data_but_keeps_mount_point(is_mounted: bool, tmp_path: Path) -> None:
    (tmp_path / "data/node").mkdir(parents=True)
    (tmp_path / "data/node/node.key").touch()
    if is_mounted:
        (tmp_path / "mounted").touch()
    run(tmp_path, "postrm", "purge")
    assert not (tmp_path / "data/node").exists()
    assert (tmp_path / "data").exists() == is_mounted
