"""Emulates Helm and the Kubernetes controllers."""

import shutil
from functools import partial
from pathlib import Path

import helm_python as helm
import yaml

from .pod import Machine, Pod
from .system import Manifest, until

NAMESPACE = "home"
ZONE = f"{NAMESPACE}.svc.cluster.local"
SEARCH = f"search {ZONE} svc.cluster.local cluster.local\noptions ndots:5\n"


def records(service: Manifest, stateful_set: Manifest, addresses: dict[str, str]) -> list[str]:
    """Returns the DNS records of a headless service as dnsmasq options."""
    spec, name = service["spec"], service["metadata"]["name"]
    labels = stateful_set["spec"]["template"]["metadata"]["labels"]
    if spec.get("clusterIP") != "None" or not spec["selector"].items() <= labels.items():
        return []
    if not spec.get("publishNotReadyAddresses") or name != stateful_set["spec"]["serviceName"]:
        raise NotImplementedError(service)
    found = []
    for pod, address in addresses.items():
        host = f"{pod}.{name}.{ZONE}"
        found += [f"--host-record={host},{address}", f"--host-record={name}.{ZONE},{address}"]
        for port in spec["ports"]:
            found.append(f"--srv-host=_{port['name']}._{port['protocol'].lower()}.{name}.{ZONE},{host},{port['port']}")
    return found


class Cluster:
    """A release of the chart, named `macula`."""

    def __init__(self, machine: Machine, chart: Path) -> None:
        self.machine, self._chart = machine, chart
        self._manifests: list[Manifest] = []
        self._set: Manifest = {}
        # Pods by ordinal, each with the template that it was created from.
        self._pods: dict[int, tuple[Pod, Manifest]] = {}

    @property
    def pods(self) -> list[Pod]:
        return [pod for _, (pod, _) in sorted(self._pods.copy().items())]

    def secret(self, name: str, data: dict[str, str]) -> None:
        self.machine.data["Secret", name] = data
        self._refresh_volumes()

    def apply(self, values: Manifest, is_awaited: bool = True) -> None:
        """Emulates `helm upgrade --install --wait`."""
        self.submit(values)
        for ordinal in sorted(self._pods, reverse=True):
            if self._pods[ordinal][1] != self._set["spec"]["template"]:
                self.delete(ordinal)
                self.create_missing()
                available = partial(
                    self._pods[ordinal][0].expect_available, self._set["spec"].get("minReadySeconds", 0)
                )
                until(available, 120)
        if is_awaited:
            self.wait_until_ready()

    def submit(self, values: Manifest) -> None:
        """Applies the manifests and scales the set, without updating existing pods."""
        with helm.Chart.load(self._chart) as chart:
            files = chart.render(values, name="macula", namespace=NAMESPACE)
        texts = [text for path, text in files.items() if path.endswith(".yaml")]
        self._manifests = [manifest for text in texts for manifest in yaml.safe_load_all(text) if manifest]
        [self._set] = self._all("StatefulSet")
        if self._set["spec"].get("podManagementPolicy") != "Parallel" or "updateStrategy" in self._set["spec"]:
            raise NotImplementedError(self._set)
        for config_map in self._all("ConfigMap"):
            self.machine.data["ConfigMap", config_map["metadata"]["name"]] = config_map["data"] or {}
        self._refresh_volumes()
        self.delete(*(ordinal for ordinal in self._pods if ordinal >= self._set["spec"]["replicas"]))
        self.create_missing()

    def wait_until_ready(self) -> None:
        for pod in self.pods:
            until(pod.expect_available, 120)

    def delete(self, *ordinals: int, with_claims: bool = False) -> None:
        """Terminates the given pods simultaneously."""
        pods = [self._pods.pop(ordinal)[0] for ordinal in ordinals]
        for pod in pods:
            pod.delete()
        for pod in pods:
            pod.wait_until_gone()
            for claim in self._claims(pod.name).values() if with_claims else ():
                shutil.rmtree(self.machine.claim(claim))
        self._publish()

    def create_missing(self) -> None:
        template = self._set["spec"]["template"]
        for ordinal in sorted(set(range(self._set["spec"]["replicas"])) - self._pods.keys()):
            name = f"{self._set['metadata']['name']}-{ordinal}"
            claims = self._claims(name).items()
            claimed = [{"name": volume, "persistentVolumeClaim": {"claimName": claim}} for volume, claim in claims]
            spec = template["spec"] | {"volumes": template["spec"]["volumes"] + claimed}
            self._pods[ordinal] = Pod(self.machine, name, spec, SEARCH), template
        self._publish()

    def _all(self, kind: str) -> list[Manifest]:
        return [manifest for manifest in self._manifests if manifest["kind"] == kind]

    def _claims(self, pod: str) -> dict[str, str]:
        """Returns a pod's claim names by volume name."""
        names = [template["metadata"]["name"] for template in self._set["spec"]["volumeClaimTemplates"]]
        return {name: f"{name}-{pod}" for name in names}

    def _refresh_volumes(self) -> None:
        for pod in self.pods:
            pod.refresh_volumes()

    def _publish(self) -> None:
        addresses = {pod.name: str(pod.sandbox.address) for pod in self.pods}
        found = [records(service, self._set, addresses) for service in self._all("Service")]
        self.machine.network.publish([record for some in found for record in some])
