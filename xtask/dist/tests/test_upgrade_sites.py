"""Tests `upgrade-sites` with stub commands. A site is a directory, and a package is a file with its version."""

import hashlib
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
    # Records what is uploaded. The site `flaky` gets only 500 bytes at a time, and `garbling` gets wrong ones.
    "dd": """case ${SITE##*/} in flaky) head -c 500 ;; garbling) tr 2 3 ;; *) cat ;; esac |
        tee -a "$SITE/uploaded" | /bin/dd "$@"
        [ "${SITE##*/}" != flaky ]""",
    # A signature is the key followed by the signed text.
    "gpgv": 'cat "$3" "$6" | cmp -s - "$5"',
    "id": "echo 0",
    "dpkg": """if [ "$1" = --compare-versions ]; then ! printf '%s\\n' "$4" "$2" | sort -CV; exit; fi
        [ "${SITE##*/}" != locked ] || ! mkdir "$SITE/lock" || { echo "was locked by another process"; exit 2; }
        echo install $(cat "$3") $(ls "$SITE/data") >>"$SITE/steps"
        cp "$3" "$SITE/next" && mv "$SITE/next" "$SITE/version" """,
    "dpkg-query": 'cat "$SITE/version"',
    "dpkg-deb": 'case $3 in Package) echo macula ;; *) cat "${4:-$2}" ;; esac',
    # At a site whose name is `crashing`, the service's process keeps changing.
    "systemctl": """[ "$1 ${SITE##*/}" != "show crashing" ] || echo $$
        [ "$*" != "restart macula" ] || echo restart >>"$SITE/steps"
        [ "$2" = --no-block ] || exit 0
        cd "$SITE"
        WAIT=$([ "${SITE##*/}" = bad ] && echo 2 || echo 1000) sh cache/upgrade-sites --at-site install >log 2>&1 &""",
    "sleep": "exec /bin/sleep 0.05",
    "macula_ctl": """[ "$3" != node.data_dir ] || printf '"%s"\\n' "$SITE/data" """,
    "sync": "",
}


def upgrade(
    home: Path, versions: dict[str, str], new: str = "2", previous: str = "1", keyring: str = ""
) -> tuple[int, str, dict[str, str]]:
    """Upgrades sites, two at a time. Returns the exit code, the output and their versions."""
    for name, body in COMMANDS.items():
        (home / name).write_text(f"#!/bin/sh\n{body}\n")
        (home / name).chmod(0o755)
    for site, version in versions.items():
        (home / site / "data").mkdir(parents=True, exist_ok=True)
        (home / site / "version").write_text(version)
    for version in new, previous:
        (home / version).write_text(version)
    text = SCRIPT.read_text().replace("/var/cache/macula-upgrade", "cache").replace("/etc/systemd/system", "${SITE:-.}")
    (home / "script").write_text(text)
    env = {"PATH": f"{home}:{os.defpath}", "BATCH": "2", "KEYRING": keyring}
    command = ["sh", "-c", 'SCRIPT_PID=$$ exec sh script "$@"', "sh", new, previous, *versions]
    result = subprocess.run(command, cwd=home, env=env, capture_output=True, text=True, timeout=60)
    found = {site: (home / site / "version").read_text() for site in versions}
    return result.returncode, result.stdout + result.stderr, found


def wait_for_unit(site: Path) -> None:
    """Waits for the site to clean up, which it does after the script has seen the outcome."""
    subprocess.run(["sh", "-c", "while [ -e macula-upgrade.service ]; do sleep 0.05; done"], cwd=site, timeout=30)


def checksum(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def uploaded_packages(site: Path) -> str:
    return (site / "uploaded").read_text().replace((site.parent / "script").read_text(), "")


def test_all_sites_are_upgraded(tmp_path: Path) -> None:
    code, output, versions = upgrade(tmp_path, {"a": "1", "b": "2", "c": "1"})
    assert (code, set(versions.values())) == (0, {"2"}), output
    assert "b: already has 2" in output


def test_a_downgrade_waits_for_the_lock_of_dpkg(tmp_path: Path) -> None:
    code, output, versions = upgrade(tmp_path, {"locked": "2"}, new="1", previous="2")
    assert (code, versions) == (0, {"locked": "1"}), output
    assert "locked: downgraded" in output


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


def test_the_data_formats_are_held_until_a_confirmation_or_a_rollback(tmp_path: Path) -> None:
    upgrade(tmp_path, {"a": "1", "bad": "1"})
    for site, installed in (tmp_path / "a", "2"), (tmp_path / "bad", "21"):
        wait_for_unit(site)
        assert (site / "steps").read_text() == "".join(f"install {it} upgrade.hold\nrestart\n" for it in installed)
        assert not (site / "data/upgrade.hold").exists()


def test_an_operators_hold_stays(tmp_path: Path) -> None:
    hold = tmp_path / "a/data/upgrade.hold"
    hold.parent.mkdir(parents=True)
    hold.touch()
    assert upgrade(tmp_path, {"a": "1"})[0] == 0
    wait_for_unit(tmp_path / "a")
    assert hold.exists()


def test_a_site_keeps_the_last_two_packages(tmp_path: Path) -> None:
    site = tmp_path / "a"
    for previous, new in "12", "23", "32":
        code, output, versions = upgrade(tmp_path, {"a": previous}, new, previous)
        assert (code, versions) == (0, {"a": new}), output
        wait_for_unit(site)
        assert (site / "cache/previous.deb").read_text() == previous
    assert uploaded_packages(site) == "123"
    assert not (site / "cache/files" / checksum("1")).exists()
    assert (site / "steps").read_text().endswith("restart\nrestart\ninstall 2 upgrade.hold\nrestart\n")


def test_a_downgrade_that_would_lock_out_a_user_is_refused(tmp_path: Path) -> None:
    users = tmp_path / "a/data/users"
    users.parent.mkdir(parents=True)
    for hashes, expected in ("$7$new $7$old", "0.4.0"), ("$7$new", "0.3.0"):
        users.write_text(f"sensor:{hashes}\n")
        _, output, versions = upgrade(tmp_path, {"a": "0.4.0"}, "0.3.0", "0.4.0")
        assert versions == {"a": expected}, output


def test_an_upload_continues_after_each_broken_connection(tmp_path: Path) -> None:
    code, output, versions = upgrade(tmp_path, {"flaky": "1"})
    assert (code, versions) == (0, {"flaky": "2"}), output
    assert uploaded_packages(tmp_path / "flaky") == "12"


def test_an_earlier_upload_is_continued_unless_it_is_damaged(tmp_path: Path) -> None:
    for site, part in ("a", "2.5"), ("b", "2.x"):
        (tmp_path / site / "cache/files").mkdir(parents=True)
        (tmp_path / site / "cache/files" / checksum("2.5.7")).write_text(part)
    code, output, versions = upgrade(tmp_path, {"a": "1", "b": "1"}, "2.5.7")
    assert (code, set(versions.values())) == (0, {"2.5.7"}), output
    assert [uploaded_packages(tmp_path / site) for site in "ab"] == ["1" + ".7", "1" + ".7" + "2.5.7"]


def test_a_garbled_upload_is_never_installed(tmp_path: Path) -> None:
    code, output, versions = upgrade(tmp_path, {"garbling": "1"})
    assert (code, versions) == (1, {"garbling": "1"}), output
    assert "could not be copied" in output


def test_a_package_must_match_its_listed_checksum(tmp_path: Path) -> None:
    (tmp_path / "SHA256SUMS").write_text(f"{checksum('another')}  2\n")
    code, output, versions = upgrade(tmp_path, {"a": "1"})
    assert (code, versions) == (1, {"a": "1"}), output
    assert "2 does not match" in output


def test_with_a_keyring_both_packages_need_a_signed_checksum(tmp_path: Path) -> None:
    (tmp_path / "keys").write_text("ours")
    for signer, listed, expected in ("theirs", "12", "1"), ("ours", "2", "1"), ("ours", "12", "2"):
        sums = "".join(f"{checksum(version)}  macula_{version}.deb\n" for version in listed)
        (tmp_path / "SHA256SUMS").write_text(sums)
        (tmp_path / "SHA256SUMS.sig").write_text(signer + sums)
        _, output, versions = upgrade(tmp_path, {"a": "1"}, keyring="keys")
        assert versions == {"a": expected} and "warning" not in output, output
