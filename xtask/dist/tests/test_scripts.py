"""The scripts of the Debian package, on a system of stand-ins. `cargo xtask bare` runs them on a real one."""

import shutil
import subprocess
from pathlib import Path

import pytest

DEBIAN = Path(__file__).resolve().parents[1] / "debian"

# As the real ones, these refuse to make a group twice, or a user for a missing group.
COMMANDS = {
    "getent": 'test -e "$1"',
    "groupadd": "test ! -e group && : >group",
    "useradd": 'case "$*" in *--user-group*) groupadd ;; *) test -e group ;; esac && : >passwd',
    "install": "test -e passwd && mkdir data",
    "mountpoint": "test -e mounted",
    "deb-systemd-helper": "",
}


def run(system: Path, script: str, action: str) -> None:
    """The folder `system` has the data in `data`, and no systemd."""
    commands = system / "bin"
    commands.mkdir(exist_ok=True)
    for name, body in COMMANDS.items():
        (commands / name).write_text(f"#!/bin/sh\n{body}\n")
        (commands / name).chmod(0o755)
    for name in ["find", "mkdir", "rm"]:
        (commands / name).symlink_to(str(shutil.which(name)))
    text = (DEBIAN / script).read_text().replace("/var/lib/macula", "data").replace("/run/systemd", "systemd")
    subprocess.run(["/bin/sh", "-c", text, script, action], cwd=system, env={"PATH": str(commands)}, check=True)


@pytest.mark.parametrize("present", [[], ["group"], ["group", "passwd"]])
def test_the_user_and_its_folder_are_made_whatever_is_left_of_them(present: list[str], tmp_path: Path) -> None:
    for name in present:
        (tmp_path / name).touch()
    run(tmp_path, "postinst", "configure")
    assert (tmp_path / "passwd").exists() and (tmp_path / "data").is_dir()


@pytest.mark.parametrize("is_mounted", [False, True])
def test_a_purge_deletes_the_key_but_no_mount_point(is_mounted: bool, tmp_path: Path) -> None:
    (tmp_path / "data/node").mkdir(parents=True)
    (tmp_path / "data/node/node.key").touch()
    if is_mounted:
        (tmp_path / "mounted").touch()
    run(tmp_path, "postrm", "purge")
    assert not (tmp_path / "data/node").exists()
    assert (tmp_path / "data").exists() == is_mounted
