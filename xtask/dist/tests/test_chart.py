"""What Kubernetes gets from the chart: rendered by Helm's own engine, checked against Kubernetes' own schema."""

import os
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import helm_python as helm
import kubernetes_validate  # type: ignore[import-untyped]
import pytest
import yaml

CHART = Path(__file__).resolve().parents[1] / "chart"

# As the values of the specification.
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
    """Manifests by kind and name; all are valid."""
    with helm.Chart.load(CHART) as chart:
        files = chart.render(values, name=name, namespace="home")
    found = {}
    for path, text in files.items():
        if path.endswith(".yaml"):
            for manifest in yaml.safe_load_all(text):
                kubernetes_validate.validate(manifest, "1.37", strict=True)
                found[f"{manifest['kind']}/{manifest['metadata']['name']}"] = manifest
    return found


@pytest.mark.parametrize(
    "values", [{}, yaml.safe_load(SPECIFIED), CLOSED, INVITED], ids=["defaults", "specified", "closed", "invited"]
)
def test_kubernetes_and_the_program_take_what_is_rendered(values: dict[str, Any], tmp_path: Path) -> None:
    manifests = rendered(values)
    assert set(manifests) == {
        "ConfigMap/edge-macula",
        "PodDisruptionBudget/edge-macula",
        "Service/edge-macula",
        "Service/edge-macula-nodes",
        "StatefulSet/edge-macula",
    }
    files = manifests["ConfigMap/edge-macula"]["data"]
    settings = tomllib.loads(files["edge-macula-0.toml"])
    assert settings["bootstrap"]["seeds"] == [
        "edge-macula-nodes.home.svc",
        "edge-macula-0.edge-macula-nodes.home.svc:4000",
    ]
    if "config" in values:
        assert settings["membership"]["protocol_period"] == 1000
        assert settings["node"]["address"] == "0.0.0.0:4000"

    # The files that the configuration names are elsewhere here.
    configuration = files["edge-macula-0.toml"].replace("/etc/macula/", f"{tmp_path}/")
    configuration = configuration.replace('ca_file = "/certificates/ca.crt"', "")
    for name, text in {**files, "macula.toml": configuration}.items():
        (tmp_path / name).write_text(text)
    program = os.environ.get("MACULA_CTL", "macula_ctl")
    subprocess.run([program, "config", "check", tmp_path / "macula.toml"], check=True)


def test_probes_ask_the_pod_s_own_node() -> None:
    pod = rendered({})["StatefulSet/edge-macula"]["spec"]["template"]["spec"]["containers"][0]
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
        ({"replicaCount": 5, "config": {"platform": {"voters": 5}}}, [{"founders_expected": 5, "voters": 5}] * 5),
        ({"config": {"platform": {"founders_expected": 0}}}, [{"founders_expected": 0}] * 3),
        (INVITED, [{"founders_expected": 0}] * 3),
    ],
)
def test_the_first_pods_vote_and_found_the_group(values: dict[str, Any], parts: list[dict[str, Any]]) -> None:
    files = rendered(values)["ConfigMap/edge-macula"]["data"]
    found = {name: tomllib.loads(text)["platform"] for name, text in files.items()}
    assert found == {f"edge-macula-{ordinal}.toml": part for ordinal, part in enumerate(parts)}


def test_settings_restart_the_pods_but_their_number_and_the_policy_do_not() -> None:
    def pod(**values: Any) -> Any:
        return rendered({"policy": "[everybody]"} | values)["StatefulSet/edge-macula"]["spec"]["template"]

    before = pod()
    assert pod(replicaCount=5, policy="[role.sensor]") == before
    assert pod(config={"routing": {"k": 12}}) != before


def test_a_pod_s_name_is_short_enough_for_a_node() -> None:
    [stateful_set] = [name for name in rendered({}, "a" * 27 + "-long") if name.startswith("StatefulSet/")]
    assert stateful_set == "StatefulSet/" + "a" * 27


@pytest.mark.parametrize(
    ("values", "says"),
    [
        ({"config": {"node": {"address": "0.0.0.0:5000"}}}, "service.port"),
        (CLOSED | INVITED, "one kind of certificate"),
    ],
)
def test_values_with_which_no_mesh_could_form_are_refused(values: dict[str, Any], says: str) -> None:
    with pytest.raises(helm.HelmError, match=says):
        rendered(values)


def test_compose_takes_each_volume_by_its_name() -> None:
    compose = yaml.safe_load((CHART.parent / "compose.yaml").read_text())
    names = [volume.split(":")[0] for service in compose["services"].values() for volume in service["volumes"]]
    assert names == list(compose["volumes"])
    assert all(len(name) > 1 for name in names), "`a:/data` is a path of Windows"
