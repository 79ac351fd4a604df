"""Tests how `cargo xtask machines` reads the manual."""

from machines.pages import Step, changed, is_printed, steps
from machines.stories import site_commands


def test_an_ellipsis_matches_whole_words() -> None:
    assert is_printed("van … alive …", "NAME\n van  x y alive")
    assert not is_printed("van … alive", "caravan x alive")
    assert not is_printed("van is retired", "van is retired soon")


def test_a_block_is_split_at_its_prompts() -> None:
    assert list(steps("van# a '#'\nb\n$ c\n")) == [Step("van", "a '#'", ["b"]), Step("", "c")]


def test_changes_replace_or_append_lines() -> None:
    assert changed("a = 1\nb = 2\n", "a = 3\nc = 4\n") == "a = 3\nb = 2\nc = 4\n"


def test_the_tutorial_has_the_commands_for_a_site() -> None:
    assert site_commands().endswith("/etc/macula/macula.toml && systemctl restart macula")
