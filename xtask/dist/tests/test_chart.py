"""Renders the chart with Helm's engine and validates the result against the Kubernetes schema."""

import json
import os
import re
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import helm_python as helm
import kubernetes_validate  # type: ignore[import-untyped]
import pytest
import yaml

CHART = Path(__file__).resolve().parents[1] / "chart"

# The example values from the product specification.
SPECIFIED = """
replicaCount: 3
image:
  repository: macula/macula
  tag: "1.0.0"
service:
  type: LoadBalancer
  port: 4000
config:
  node:
    address: "0.0.0.0:4000"
  membership:
    protocol_period: 1000
  routing:
    k: 20
"""
CLOSED = {
    "replicaCount": 5,
    "certificates": {"secretName": "authority"},
    "policy": '[everybody]\nsubscribe = ["home.#"]\n',
    "persistence": {"storageClass": "fast"},
    "nodeSelector": {"zone": "a"},
    "service": {"annotations": {"a": "b"}},
    "imagePullSecrets": [{"name": "registry"}],
    "affinity": {"nodeAffinity": {}},
}
INVITED = {"ticket": {"secretName": "invitation"}}


def rendered(values: dict[str, Any], name: str = "edge") -> dict[str, Any]:
    """Renders and validates the chart, and returns the manifests by kind and name."""
    with helm.Chart.load(CHART) as chart:
        files = chart.render(values, name=name, namespace="home")
    found = {}
    for path, text in files.items():
        if path.endswith(".yaml"):
            for manifest in yaml.safe_load_all(text):
                kubernetes_validate.validate(manifest, "1.37", strict=True)
                found[f"{manifest['kind']}/{manifest['metadata']['name']}"] = manifest
    return found


def pod_of(manifests: dict[str, Any]) -> Any:
    return manifests["StatefulSet/edge-macula"]["spec"]["template"]["spec"]


def variables(manifests: dict[str, Any]) -> dict[str, str]:
    """Returns the container's environment variables that have literal values."""
    listed = pod_of(manifests)["containers"][0]["env"]
    assert len({variable["name"] for variable in listed}) == len(listed)
    return {variable["name"]: variable["value"] for variable in listed if "value" in variable}


@pytest.mark.parametrize(
    "values", [{}, yaml.safe_load(SPECIFIED), CLOSED, INVITED], ids=["defaults", "specified", "closed", "invited"]
)
def test_rendered_manifests_and_configuration_are_valid(values: dict[str, Any], tmp_path: Path) -> None:
    manifests = rendered(values)
    assert set(manifests) == {
        "ConfigMap/edge-macula",
        "PodDisruptionBudget/edge-macula",
        "Service/edge-macula",
        "Service/edge-macula-nodes",
        "StatefulSet/edge-macula",
    }
    assert {manifest["metadata"]["namespace"] for manifest in manifests.values()} == {"home"}
    settings = variables(manifests)
    seeds = "edge-macula-nodes.home.svc,edge-macula-0.edge-macula-nodes.home.svc:4000"
    assert settings["MACULA_BOOTSTRAP_SEEDS"] == seeds
    if "config" in values:
        assert settings["MACULA_MEMBERSHIP_PROTOCOL_PERIOD"] == "1000"
        assert settings["MACULA_NODE_ADDRESS"] == "0.0.0.0:4000"

    # Redirect the paths in the settings to a temporary directory.
    for name, text in manifests["ConfigMap/edge-macula"]["data"].items():
        (tmp_path / name).write_text(text)
    environment = {
        name: value.replace("/etc/macula/", f"{tmp_path}/")
        for name, value in settings.items()
        if not value.startswith(("/certificates/", "$("))
    }
    command = [os.environ.get("MACULA_CTL", "macula_ctl"), "config", "check", str(tmp_path / "edge-macula-0.toml")]
    checked = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True)
    assert checked.returncode == 0, checked.stderr
    assert not [name for name in settings if name in checked.stdout + checked.stderr], "a variable is ignored"


def test_settings_of_each_type_are_encoded_as_variables() -> None:
    config = {
        "state": {"memory_max": 268435456, "keep": False},
        "node": {"tags": ["zone=süd", "rack=a: b"], "realms": None},
    }
    settings = variables(rendered({"config": config}))
    assert settings["MACULA_STATE_MEMORY_MAX"] == "268435456"
    assert settings["MACULA_STATE_KEEP"] == "false"
    assert settings["MACULA_NODE_TAGS"] == "zone=süd,rack=a: b"
    assert "MACULA_NODE_REALMS" not in settings


@pytest.mark.parametrize(
    ("image", "policy"),
    [
        ({}, "Never"),
        ({"repository": "registry.example.org/macula"}, "IfNotPresent"),
        ({"pullPolicy": "Always"}, "Always"),
    ],
)
def test_default_image_is_not_pulled(image: dict[str, str], policy: str) -> None:
    assert pod_of(rendered({"image": image}))["containers"][0]["imagePullPolicy"] == policy


def test_schema_lists_the_documented_keys() -> None:
    reference = (CHART.parents[2] / "docs/reference/configuration.md").read_text()
    documented = set(re.findall(r"^### (\w+\.\w+)$", reference, re.MULTILINE))
    sections = json.loads((CHART / "values.schema.json").read_text())["properties"]["config"]["properties"]
    allowed = {f"{name}.{key}" for name, section in sections.items() for key in section["propertyNames"]["enum"]}
    # The node name comes from the pod, and the ticket from a Secret.
    assert allowed == documented - {"node.name", "bootstrap.ticket"}, "update chart/values.schema.json"


def test_settings_do_not_change_the_config_map() -> None:
    changed = {"config": {"routing": {"k": 100}}, "certificates": {"secretName": "authority"}}
    assert rendered(changed)["ConfigMap/edge-macula"] == rendered({})["ConfigMap/edge-macula"]


def test_policy_is_copied_verbatim() -> None:
    policy = '  # Indented.\n[everybody]\npublish = ["a"]'
    assert rendered({"policy": policy})["ConfigMap/edge-macula"]["data"]["policy.toml"] == policy


def test_the_cluster_may_choose_user_and_group() -> None:
    ids = dict.fromkeys(["runAsUser", "runAsGroup", "fsGroup"])
    context = pod_of(rendered({"podSecurityContext": ids}))["securityContext"]
    assert context["runAsNonRoot"] and not context.keys() & ids.keys()


def test_probes_query_the_local_node() -> None:
    pod = pod_of(rendered({}))["containers"][0]
    names = {variable["name"]: variable for variable in pod["env"]}
    assert names["MACULA_NODE"]["value"] == "$(MACULA_NODE_NAME)"
    for probe in ["startupProbe", "livenessProbe", "readinessProbe"]:
        assert pod[probe]["exec"]["command"][:2] == ["/macula_ctl", "health"]


FOUNDER, CLIENT = {"founders_expected": 3}, {"eligible": False}


@pytest.mark.parametrize(
    ("values", "parts"),
    [
        ({}, [FOUNDER] * 3),
        ({"replicaCount": 1}, [{"founders_expected": 1}]),
        ({"replicaCount": 5}, [FOUNDER] * 3 + [CLIENT] * 2),
        ({"replicaCount": 5, "config": {"platform": {"voters": 5}}}, [{"founders_expected": 5}] * 5),
        (INVITED, [{"founders_expected": 0}] * 3),
    ],
)
def test_the_first_pods_vote_and_found_the_group(values: dict[str, Any], parts: list[dict[str, Any]]) -> None:
    files = rendered(values)["ConfigMap/edge-macula"]["data"]
    found = {name: tomllib.loads(text)["platform"] for name, text in files.items()}
    assert found == {f"edge-macula-{ordinal}.toml": part for ordinal, part in enumerate(parts)}


def test_config_overrides_per_pod_defaults() -> None:
    settings = variables(rendered({"config": {"platform": {"founders_expected": 0}}}))
    assert settings["MACULA_PLATFORM_FOUNDERS_EXPECTED"] == "0"


def test_settings_restart_pods_but_replicas_and_policy_do_not() -> None:
    def pod(**values: Any) -> Any:
        return rendered({"policy": "[everybody]"} | values)["StatefulSet/edge-macula"]["spec"]["template"]

    before = pod()
    assert pod(replicaCount=5, policy="[role.sensor]") == before
    assert pod(config={"routing": {"k": 12}}) != before


def test_release_names_are_unique_and_valid() -> None:
    releases = ["a" * 40 + "-one", "a" * 40 + "-two", "a" * 20 + "-long-one", "my.mesh", "my-mesh", "1st", "12", "true"]
    names = {name for release in releases for name in rendered({}, release) if name.startswith("StatefulSet/")}
    assert len(names) == len(releases)
    for name in names:
        assert re.fullmatch("StatefulSet/[a-z][-a-z0-9]{0,26}[a-z0-9]", name)


def test_numeric_names_are_quoted() -> None:
    rendered({"ticket": {"secretName": "1", "key": "2"}, "persistence": {"storageClass": "3"}})
    rendered({"certificates": {"secretName": "1"}})


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"config": {"node": {"address": "0.0.0.0:5000"}}}, "service.port"),
        (CLOSED | INVITED, "not both"),
        ({"replicas": 5}, "replicas"),
        ({"ticket": {"secretname": "invitation"}}, "secretname"),
        ({"config": {"security": {"rules": "/rules"}}}, "rules"),
        ({"image": {"tag": 20261225}}, "tag"),
        ({"podAnnotations": {"scrape": True}}, "scrape"),
    ],
)
def test_invalid_values_are_rejected(values: dict[str, Any], message: str) -> None:
    with pytest.raises(helm.HelmError, match=message):
        rendered(values)


def test_compose_uses_named_volumes() -> None:
    compose = yaml.safe_load((CHART.parent / "compose.yaml").read_text())
    names = [volume.split(":")[0] for service in compose["services"].values() for volume in service["volumes"]]
    assert names == list(compose["volumes"])
    assert all(len(name) > 1 for name in names), "Compose would read `a:/data` as a Windows path"
