"""The stories: sequences of pages, with the reboots and mistakes that happen between them."""

from .pages import DOCS, Actions, check, follow, wait_for
from .world import Machine, World

HUB = "hub.example.org"
TUTORIAL = "start/server-with-sites.md"

ANNA = "-u anna -P secret -q 1"
DEVICES = "-u devices -P 'a long password' -q 1"


def broker(world: World) -> None:
    """Replaces mosquitto on one machine, by hand and then with the service."""
    home = world.add("home")
    home.shell("apt install mosquitto ./macula_*.deb; systemctl stop mosquitto")

    def return_to_mosquitto() -> None:
        home.shell("macula_ctl stop", "pi")
        run_mosquitto(home)

    follow(world, "start/replace-mosquitto.md", {"home# apt install": return_to_mosquitto})
    home.reboot()
    check(home, f"mosquitto_sub {ANNA} -t zigbee2mqtt/lamp -C 1 -W 10", "on")
    home.shell("echo secret | macula_ctl user add plug && mosquitto_pub -u plug -P secret -t a -m b")

    check(home, "! macula_ctl status", "… run the command with `sudo`", user="pi")
    home.shell("echo 'clients_max = 7' >> /etc/macula/macula.toml")
    check(home, "macula_ctl health", "… has changed since the start, in `gateway.clients_max`")
    check(home, "systemctl stop macula; ! macula_ctl health", "… `sudo systemctl start macula` starts it")

    # A saved address that the machine gets only after the service has started.
    home.shell(f"systemctl start macula; macula_ctl config set gateway.mqtt {home.own_address}:1883 --save")
    home.disconnect()
    home.reboot()
    home.connect()
    wait_for(home, f"mosquitto_pub -h {home.own_address} {ANNA} -t a -m b")


def fleet(world: World) -> None:
    """Sets up a fleet, and does its daily work."""
    server = set_up_fleet(world)
    world.add("shop").shell(site_commands())
    wait_until_current(world, "shop")
    for name in "server", "van":
        world[name].reboot()
    wait_until_current(world, "van", "shop")
    follow(world, "how-to/rotate-a-password.md")
    follow(world, "how-to/connect-an-application.md")
    server.shell("mkdir firmware; head --bytes 300K /dev/urandom > firmware/image")
    follow(world, "how-to/send-firmware.md")
    check(world["shop"], "ls ~pi/firmware", "image")
    follow(world, "how-to/get-an-alert.md")
    server.reboot()
    wait_for(server, "journalctl --boot --unit macula-alert", "… shop is healthy")

    server.shell("""set -e; cp macula_*.deb previous.deb; dpkg-deb --raw-extract previous.deb new
        sed -i 's/^Version: .*/&+1/' new/DEBIAN/control; dpkg-deb --build -Zgzip -z1 new new.deb""")
    upgrade = "server# macula_ctl sites export ssh"
    follow(world, "how-to/operate-a-fleet.md", {upgrade: lambda: wait_until_current(world, "van", "shop")})
    wait_for(server, "journalctl --unit macula-alert", "… van is retired")


def brokers(world: World) -> None:
    """Brings existing brokers into a fleet, and boots a site with its port taken and without its uplink."""
    server = set_up_fleet(world)
    home, cabin = world.add("home"), world.add("cabin")
    for machine in home, cabin:
        machine.shell("apt install mosquitto")
        run_mosquitto(machine)
    # This is how releases before 0.5.0 have imported a broker, with its users beside the configuration.
    cabin.shell("""set -e; apt install ./macula_*.deb; systemctl stop macula
        echo secret | macula_ctl import mosquitto --to /etc/macula --force --retained --user anna
        mv /var/lib/macula/node/users /etc/macula; sed -i 's|/var/lib/macula/node/users|users|' /etc/macula/macula.toml
        systemctl disable --now mosquitto; systemctl start macula""")
    cabin.shell(f"mosquitto_sub {ANNA} -c -i valve -t valve -E && mosquitto_pub {ANNA} -t valve -m open")
    cabin.shell("macula_ctl lock run valve -- true")
    # The site gets its settings while mosquitto has the port.
    follow(world, "how-to/bring-in-a-broker.md", {"home# systemctl": lambda: wait_until_current(world, "home")})
    check(cabin, f"mosquitto_sub {ANNA} -c -i valve -t valve -C 1 -W 10", "open")
    for machine in home, cabin:
        machine.reboot()
        wait_until_current(world, machine.name)
        for login in ANNA, DEVICES:
            check(machine, f"mosquitto_sub {login} -t door/code -C 1 -W 10", "1234")
        wait_for(server, f"macula_ctl retained 'sites/{machine.name}/#'", "… on")
        wait_for(machine, "macula_ctl health -o json", '"status": "healthy",')
    server.shell("! macula_ctl retained '#' | grep 1234 && ! macula_ctl events --level warn | grep 'may not'")

    home.write("/etc/systemd/system/macula.service.d/late.conf", "[Unit]\nAfter=mosquitto.service\n")
    home.shell("systemctl enable mosquitto")
    home.reboot()
    wait_for(server, "macula_ctl --site home health", "gateway warning … Address already in use …")
    server.shell("macula_ctl ssh pi@home sudo systemctl disable --now mosquitto")
    wait_for(home, f"mosquitto_pub {DEVICES} -t a -m b")

    cabin.disconnect()
    world.point(HUB, None)
    cabin.reboot()
    cabin.shell(f"mosquitto_pub {DEVICES} -t zigbee2mqtt/lamp -m offline")
    cabin.connect()
    world.point(HUB, server.public_address)
    wait_for(server, "macula_ctl history cabin", "… offline")

    # A board that is first started without its network and under the image's host name.
    shed = world.add("raspberrypi")
    shed.shell(site_commands().removesuffix(" && systemctl restart macula"))
    shed.disconnect()
    shed.reboot()
    shed.shell("hostnamectl set-hostname shed")
    wait_for(shed, "macula_ctl health", "scope … `shed` …")
    shed.connect()
    wait_until_current(world, "shed")


def servers(world: World) -> None:
    """Replaces a board, and then rebuilds, moves and doubles the server."""
    set_up_fleet(world)
    follow(world, "how-to/replace-a-board.md", {"van# apt install": lambda: world.add("van")})
    follow(world, "how-to/back-up-the-server.md", {"server# apt install": lambda: add_server(world, "server", HUB)})

    van, new_name = world["van"], "hub.example.net"
    van.disconnect()
    van.shell(f"mosquitto_pub {DEVICES} -t zigbee2mqtt/lamp -m meanwhile")
    van.power_off()
    world.point(new_name, world["server"].public_address)

    def point_names() -> None:
        for name in HUB, new_name:
            world.point(name, world["new"].public_address)
        van.connect()
        van.boot()

    actions: Actions = {
        "new# apt install": lambda: world.add("new", is_public=True),
        "new# macula_ctl sites": point_names,
    }
    follow(world, "how-to/move-the-server.md", actions)
    world["server"].power_off()
    server = world.machines["server"] = world["new"]
    wait_for(server, "macula_ctl history van", "… meanwhile")
    # The van has learnt the new name, if it finds the server at an address that it has never seen.
    world.point(HUB, None)
    van.power_off()
    server.disconnect()
    server.own_address = server.public_address = f"{server.public_address}0"
    server.connect()
    server.reboot()
    world.point(new_name, server.public_address)
    van.boot()
    wait_until_current(world, "van")

    world.point(HUB, server.public_address)
    add_server(world, "server2", "hub2.example.org")
    follow(world, "how-to/add-a-server.md")


def add_server(world: World, name: str, host: str) -> Machine:
    server = world.add(name, is_public=True)
    world.point(host, server.public_address)
    return server


def set_up_fleet(world: World) -> Machine:
    server = add_server(world, "server", HUB)
    world.add("van")
    follow(world, TUTORIAL)
    return server


def site_commands() -> str:
    """Returns the tutorial's commands for each further site."""
    section = (DOCS / TUTORIAL).read_text().partition("Add the sites")[2].partition("\n## ")[0]
    return " && ".join(line.removeprefix("van# ") for line in section.splitlines() if line.startswith("van# "))


def wait_until_current(world: World, *sites: str) -> None:
    for site in sites:
        wait_for(world["server"], "macula_ctl sites", f"{site} … alive … current")
        wait_for(world["server"], f"macula_ctl --site {site} status")


def run_mosquitto(machine: Machine) -> None:
    """Gives Debian's mosquitto a user and two retained values, of which the fleet exports one."""
    machine.write("/etc/mosquitto/conf.d/home.conf", "listener 1883\npassword_file /etc/mosquitto/passwd\n")
    machine.shell("mosquitto_passwd -c -b /etc/mosquitto/passwd anna secret && systemctl restart mosquitto")
    for topic, value in ("zigbee2mqtt/lamp", "on"), ("door/code", "1234"):
        machine.shell(f"mosquitto_pub {ANNA} -r -t {topic} -m {value}")


STORIES = {story.__name__: story for story in [broker, fleet, brokers, servers]}
