"""Types the commands of a page, and saves its files. docs/internals/development.md describes the blocks."""

import re
import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from bare.commands import ROOT, Failed, eventually

from .world import Machine, World

DOCS = ROOT / "docs"

# The directory on the server for each kind of file.
FOLDERS = {"toml": "/root", "sh": "/etc/macula", "ini": "/etc/systemd/system"}

# Commands that only look, and that a reader repeats until the page's output appears. All others run once.
LOOKS = re.compile(r" (sites$|retained |history |health)|^(mosquitto_sub|journalctl) ")

# The answers to a command's questions, by the option that causes them.
ANSWERS = {"--user anna": "secret"}

Actions = dict[str, Callable[[], object]]


@dataclass
class Step:
    # The name in a prompt such as `van#`, or nothing for `$`.
    machine: str
    command: str
    shown: list[str] = field(default_factory=list)


def follow(world: World, page: str, before: Actions | None = None) -> None:
    """Follows a page. Each action in `before` runs once, ahead of the first line that begins with its key."""
    print(f"\n{page}")
    actions = dict(before or {})
    for kind, content in re.findall(r"^```(.*)\n((?:.*\n)*?)```$", (DOCS / page).read_text(), re.MULTILINE):
        match kind.split():
            case ["console"] | ["console", "systemd"]:
                for step in steps(content):
                    line = f"{step.machine}# {step.command}" if step.machine else f"$ {step.command}"
                    for key in [key for key in actions if line.startswith(key)]:
                        actions.pop(key)()
                    print(line)
                    type_in(world, step)
            case ["sh"]:
                world["server"].shell(f"set -e\n{content}")
            case [language, name] if language in FOLDERS:
                world["server"].write(f"{FOLDERS[language]}/{name}", content)
            case ["toml", name, "changes"]:
                path = f"{FOLDERS['toml']}/{name}"
                world["server"].write(path, changed(world["server"].read(path), content))
            case _:
                raise Failed(f"{page} has a block `{kind}`, which does not run")
    if actions:
        raise Failed(f"{page} lacks the commands {list(actions)}")


def steps(block: str) -> Iterator[Step]:
    for part in re.split(r"^(?=\w+# |\$ )", block, flags=re.MULTILINE)[1:]:
        first, *shown = part.splitlines()
        prompt, command = first.split(" ", 1)
        yield Step(prompt.rstrip("#$"), command, shown)


def type_in(world: World, step: Step) -> None:
    machine, user = (world[step.machine], "root") if step.machine else (world["home"], "pi")
    if step.command.startswith("macula_ctl start "):
        machine.shell(f"{step.command} </dev/null >node.log 2>&1 &", user)
        wait_for(machine, "cat node.log", "… press Ctrl-C …", user=user)
    elif step.shown and LOOKS.search(step.command):
        wait_for(machine, step.command, *step.shown, user=user)
    else:
        answers = "".join(f"{answer}\n" for option, answer in ANSWERS.items() if option in step.command)
        check(machine, f"printf {shlex.quote(answers)} | {{ {step.command}\n}}", *step.shown, user=user)


def check(machine: Machine, command: str, *shown: str, user: str = "root") -> None:
    """Runs a command, which must succeed and print the `shown` lines."""
    printed = machine.shell(command, user)
    for line in shown:
        if not is_printed(line, printed):
            raise Failed(f"`{command}` on {machine.name} lacks `{line}`, and printed:\n{printed}")


def wait_for(machine: Machine, command: str, *shown: str, user: str = "root") -> None:
    eventually(lambda: check(machine, command, *shown, user=user), seconds=180, pause_seconds=1)


def is_printed(line: str, printed: str) -> bool:
    """Returns whether `printed` has the line. A word with `…` matches any number of words."""
    pattern = "".join(r"(\S+ )*" if "…" in word else re.escape(f"{word} ") for word in line.split())
    return any(re.fullmatch(pattern, " ".join([*found.split(), ""])) for found in printed.splitlines())


def changed(text: str, changes: str) -> str:
    """Replaces the lines of a TOML file that have the same keys as `changes`, and appends the other changes."""
    lines = text.splitlines()
    for change in changes.splitlines():
        keys = [line.partition(" = ")[0] for line in lines]
        key = change.partition(" = ")[0]
        if key in keys:
            lines[keys.index(key)] = change
        else:
            lines.append(change)
    return "\n".join([*lines, ""])
