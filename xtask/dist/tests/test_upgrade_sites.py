"""Tests `upgrade-sites` with stub commands. A site is a directory, and a package is a file with its version."""

import os
import subprocess
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[1] / "debian/upgrade-sites"

COMMANDS = {
    # A site whose name is `bad` is unreachable while it has version 2. A login to `interrupt` signals the script.
    "ssh": """while [ "$1" != -- ]; do shift; done
        export SITE="$PWD/$2"
        [ "$2" != interrupt ] || { /bin/sleep 1; kill "$SCRIPT_PID"; /bin/sleep 1; }
        [ "$2 $(cat "$SITE/version")" != "bad 2" ] || exit 255
        cd "$SITE" && sh -c "$3" """,
    "id": "echo 0",
    "dpkg": 'cp "$3" "$SITE/next" && mv "$SITE/next" "$SITE/version"',
    "dpkg-query": 'cat "$SITE/version"',
    "dpkg-deb": 'case $3 in Package) echo macula ;; *) cat "${4:-$2}" ;; esac',
    # At a site whose name is `crashing`, the service's process keeps changing.
    "systemctl": """[ "$1 ${SITE##*/}" != "show crashing" ] || echo $$
        [ "$2" = --no-block ] || exit 0
        cd "$SITE"
        WAIT=$([ "${SITE##*/}" = bad ] && echo 2 || echo 1000) sh cache/upgrade-sites --at-site install >log 2>&1 &""",
    "sleep": "exec /bin/sleep 0.05",
    "macula_ctl": "",
    "sync": "",
}


def upgrade(home: Path, versions: dict[str, str]) -> tuple[int, str, dict[str, str]]:
    """Upgrades sites from version 1 to 2, two at a time. Returns the exit code, the output and their versions."""
    for name, body in COMMANDS.items():
        (home / name).write_text(f"#!/bin/sh\n{body}\n")
        (home / name).chmod(0o755)
    for site, version in versions.items():
        (home / site).mkdir(exist_ok=True)
        (home / site / "version").write_text(version)
    for version in "12":
        (home / version).write_text(version)
    text = SCRIPT.read_text().replace("/var/cache/macula-upgrade", "cache").replace("/etc/systemd/system", "${SITE:-.}")
    (home / "script").write_text(text)
    env = {"PATH": f"{home}:{os.defpath}", "BATCH": "2"}
    command = ["sh", "-c", 'SCRIPT_PID=$$ exec sh script "$@"', "sh", "2", "1", *versions]
    result = subprocess.run(command, cwd=home, env=env, capture_output=True, text=True, timeout=60)
    found = {site: (home / site / "version").read_text() for site in versions}
    return result.returncode, result.stdout + result.stderr, found


def test_all_sites_are_upgraded(tmp_path: Path) -> None:
    code, output, versions = upgrade(tmp_path, {"a": "1", "b": "2", "c": "1"})
    assert (code, set(versions.values())) == (0, {"2"}), output
    assert "b: already has 2" in output


def test_a_site_that_does_not_return_rolls_back_and_stops_the_rest(tmp_path: Path) -> None:
    code, output, versions = upgrade(tmp_path, {"a": "1", "bad": "1", "c": "1"})
    assert (code, versions) == (1, {"a": "2", "bad": "1", "c": "1"}), output
    assert "bad: rolled back" in output and "not started: c" in output


def test_a_site_that_could_not_go_back_is_unchanged(tmp_path: Path) -> None:
    code, output, versions = upgrade(tmp_path, {"a": "0"})
    assert (code, versions) == (1, {"a": "0"}), output
    assert "not the previous package" in output


def test_a_program_that_keeps_crashing_is_rolled_back(tmp_path: Path) -> None:
    code, output, versions = upgrade(tmp_path, {"crashing": "1"})
    assert (code, versions) == (1, {"crashing": "1"}), output
    assert "crashing: rolled back" in output


def test_an_earlier_upgrade_to_another_version_is_not_a_success(tmp_path: Path) -> None:
    (tmp_path / "a/cache/state").mkdir(parents=True)
    (tmp_path / "a/cache/state/installed").touch()
    (tmp_path / "a/cache/upgrade-sites").symlink_to(tmp_path / "script")
    (tmp_path / "a/macula-upgrade.service").touch()
    code, output, versions = upgrade(tmp_path, {"a": "1.5"})
    assert (code, versions) == (1, {"a": "1.5"}), output
    assert "earlier upgrade" in output


def test_an_interrupted_script_begins_no_upgrade(tmp_path: Path) -> None:
    code, output, versions = upgrade(tmp_path, {"interrupt": "1"})
    assert (code, versions) == (1, {"interrupt": "1"}), output
    assert "interrupted" in output
