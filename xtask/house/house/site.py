"""A node's place in the network, which `cargo xtask house` builds and changes on request. See xtask/src/house.rs."""

MESH_PORT = 4000
MQTT_PORT = 1883
HTTP_PORT = 8080


class Site:
    """A host in the network namespace `name`. Clients reach its gateway at `address` during every network fault."""

    def __init__(self, name: str, is_public: bool) -> None:
        self.name = name
        self.is_public = is_public
        self.is_symmetric = False
        self.address = self.request("add public" if is_public else f"add private {MQTT_PORT},{HTTP_PORT}")

    def request(self, action: str) -> str:
        return input(f"@{self.name} {action}\n")
