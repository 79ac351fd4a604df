"""Tests each installation method, from the download to a two-node mesh."""

import time

from . import mesh
from .commands import documented_commands, eventually, expect
from .system import System

SECONDS_MAX = 60


def deb(system: System) -> str:
    began = time.monotonic()
    system.shell(documented_commands("Debian package"))
    # The systemd service is the first node.
    summary = second_node(system, began, "macula_ctl", first="sudo macula_ctl")
    expect(system.shell("systemctl is-enabled macula") == "enabled", "the service starts at boot")
    owner = system.shell("stat --format %U /proc/$(systemctl show --value --property MainPID macula)")
    expect(owner == "macula", f"the service runs as its own user, not {owner}")
    expect(system.shell("dpkg --verify macula") == "", "the installed files match the package's checksums")
    ticket = system.shell("macula_ctl --node b stop\n" + documented_commands("Let other machines join")).splitlines()[
        -1
    ]
    system.spawn(f"macula_ctl start --name b --join {ticket}")
    check(system, "sudo macula_ctl", "macula_ctl")
    return summary


def archive(system: System) -> str:
    summary = installed(system, "Archive")
    system.shell("cargo-macula macula --version")
    return summary


def pip(system: System) -> str:
    return installed(system, "pip")


def npm(system: System) -> str:
    return installed(system, "npm")


def npx(system: System) -> str:
    began = time.monotonic()
    start = documented_commands("npx")
    system.spawn(start)
    # Every `npx` run takes seconds to reread the package, so later commands use the unpacked binary.
    ctl = eventually(lambda: system.shell("ls ~/.npm/_npx/*/node_modules/.bin/macula_ctl"))
    return second_node(system, began, ctl, first=ctl)


def installed(system: System, heading: str) -> str:
    began = time.monotonic()
    ctl = system.shell(f"{documented_commands(heading)}\ncommand -v macula_ctl").splitlines()[-1]
    system.spawn(f"{ctl} start")
    return second_node(system, began, ctl, first=ctl)


def second_node(system: System, began: float, ctl: str, first: str) -> str:
    """Joins a second node to the first, checks the mesh, and reports the total time."""
    # Wait for the first node, or the second might take its port.
    system.shell(f"{first} health --ready --wait 30s")
    # The unresolvable seed exercises every name resolution method of the system.
    system.spawn(f"{ctl} start --name b --join nobody.invalid:4000 --join 127.0.0.1:4000")
    check(system, first, ctl)
    seconds = time.monotonic() - began
    expect(seconds < SECONDS_MAX, f"the installation takes less than {SECONDS_MAX} s, not {seconds:.0f} s")
    return f"a healthy mesh of two nodes after {seconds:.1f} s"


def check(system: System, first: str, ctl: str) -> None:
    mesh.check(lambda words: system.shell(f"{first} {words}"), lambda words: system.shell(f"{ctl} --node b {words}"))
