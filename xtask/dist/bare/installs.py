"""Each way to install, from the download to a mesh of two nodes."""

import time

from . import mesh
from .commands import eventually, expect, typed
from .system import System

SECONDS_MAX = 60


def deb(system: System) -> str:
    began = time.monotonic()
    system.shell(typed("Debian package"))
    # The first node is the service.
    said = second_node(system, began, "macula_ctl", first="sudo macula_ctl")
    expect(system.shell("systemctl is-enabled macula") == "enabled", "the service starts with the machine")
    owner = system.shell("stat --format %U /proc/$(systemctl show --value --property MainPID macula)")
    expect(owner == "macula", f"the service has a user of its own, not {owner}")
    expect(system.shell("dpkg --verify macula") == "", "all files of the package are as it says")
    ticket = system.shell("macula_ctl --node b stop\n" + typed("Let other machines join")).splitlines()[-1]
    system.begin(f"macula_ctl start --name b --join {ticket}")
    check(system, "sudo macula_ctl", "macula_ctl")
    return said


def archive(system: System) -> str:
    said = installed(system, "Archive")
    system.shell("cargo-macula macula --version")
    return said


def pip(system: System) -> str:
    return installed(system, "pip")


def npm(system: System) -> str:
    return installed(system, "npm")


def npx(system: System) -> str:
    began = time.monotonic()
    start = typed("npx")
    system.begin(start)
    # Each `npx` reads the whole package anew, for seconds: the other commands take the program that it has unpacked.
    ctl = eventually(lambda: system.shell("ls ~/.npm/_npx/*/node_modules/.bin/macula_ctl"))
    return second_node(system, began, ctl, first=ctl)


def installed(system: System, heading: str) -> str:
    began = time.monotonic()
    ctl = system.shell(f"{typed(heading)}\ncommand -v macula_ctl").splitlines()[-1]
    system.begin(f"{ctl} start")
    return second_node(system, began, ctl, first=ctl)


def second_node(system: System, began: float, ctl: str, first: str) -> str:
    """Joins one to the first. Returns how long it all took."""
    # Else the second node might take the port of the first.
    system.shell(f"{first} health --ready --wait 30s")
    # A name that nobody knows is looked up in each way that the system has.
    system.begin(f"{ctl} start --name b --join nobody.invalid:4000 --join 127.0.0.1:4000")
    check(system, first, ctl)
    seconds = time.monotonic() - began
    expect(seconds < SECONDS_MAX, f"it takes less than {SECONDS_MAX} s, not {seconds:.0f} s")
    return f"a healthy mesh of two nodes after {seconds:.1f} s"


def check(system: System, first: str, ctl: str) -> None:
    mesh.check(lambda words: system.shell(f"{first} {words}"), lambda words: system.shell(f"{ctl} --node b {words}"))
