"""Tests of the cluster emulation that need no namespaces."""

import os
from pathlib import Path
from typing import Any

import pytest

from pods.cluster import records
from pods.mesh import lost_or_repeated
from pods.pod import environment
from pods.volumes import give_to_group, project


@pytest.mark.parametrize("read", [["a"], ["b", "a"], ["a", "b", "b"], ["a", "failed", "failed", "b"]])
def test_lost_reordered_and_duplicate_entries_are_detected(read: list[str]) -> None:
    assert lost_or_repeated(["a", "b"], read)


def test_failed_append_may_appear_in_the_log() -> None:
    assert lost_or_repeated(["a", "b"], ["a", "failed", "b"]) is None


def test_variables_expand_only_earlier_ones() -> None:
    variables: list[dict[str, Any]] = [
        {"name": "EARLY", "value": "$(NAME)"},
        {"name": "NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
        {"name": "LATE", "value": "$(NAME).crt"},
        {"name": "TICKET", "valueFrom": {"secretKeyRef": {"name": "invitation", "key": "ticket"}}},
    ]
    values = environment("pod-0", variables, {("Secret", "invitation"): {"ticket": "text"}})
    assert values == {"EARLY": "$(NAME)", "NAME": "pod-0", "LATE": "pod-0.crt", "TICKET": "text"}


def test_config_map_update_keeps_symlinks(tmp_path: Path) -> None:
    project(tmp_path, {"kept": "old", "dropped": "old"}, 0o644, os.getgid())
    link = (tmp_path / "kept").lstat().st_ino
    project(tmp_path, {"kept": "new"}, 0o644, os.getgid())
    assert {file.name: file.read_text() for file in tmp_path.glob("[!.]*")} == {"kept": "new"}
    assert (tmp_path / "kept").lstat().st_ino == link


@pytest.mark.parametrize(("policy", "mode"), [("Always", 0o660), ("OnRootMismatch", 0o600)])
def test_remount_follows_fs_group_change_policy(policy: str, mode: int, tmp_path: Path) -> None:
    give_to_group(tmp_path, os.getgid(), policy)
    (tmp_path / "key").touch(0o600)
    give_to_group(tmp_path, os.getgid(), policy)
    assert (tmp_path / "key").stat().st_mode & 0o777 == mode


@pytest.mark.parametrize(("selected", "count"), [("macula", 1), ("other", 0)])
def test_a_headless_service_names_the_pods_that_it_selects(selected: str, count: int) -> None:
    spec = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": {"app": selected}}
    ports = [{"name": "macula", "protocol": "UDP", "port": 4000}]
    service = {"metadata": {"name": "nodes"}, "spec": spec | {"ports": ports}}
    pods = {"spec": {"serviceName": "nodes", "template": {"metadata": {"labels": {"app": "macula"}}}}}
    record = "--srv-host=_macula._udp.nodes.home.svc.cluster.local,pod-0.nodes.home.svc.cluster.local,4000"
    assert records(service, pods, {"pod-0": "10.42.0.2"}).count(record) == count
