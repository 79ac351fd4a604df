//! Runs the pages whose prompts name machines with the Debian package, such as `server#` and `van#`.
//!
//! A machine is a home directory with one node. This module stands in for `apt`, `systemctl` and `scp`, and moves paths and
//! ports to private ones. All sites get their MQTT port from one file, so a page can start only one.

use std::collections::HashMap;
use std::fs;

use macula_testkit::{reserve_addr, reserve_port};

use super::{Step, fenced, read, steps, until_printed};
use crate::support::{NodeProcess, User};

/// The page that sets up the machines. All others continue it.
const START: &str = "docs/start/server-with-sites.md";

const DAILY_WORK: [&str; 6] = [
    "docs/how-to/keep-readings-in-a-database.md",
    "docs/how-to/rotate-a-password.md",
    "docs/how-to/connect-an-application.md",
    "docs/how-to/send-firmware.md",
    "docs/how-to/get-an-alert.md",
    "docs/how-to/operate-a-fleet.md",
];

/// The new board comes before the restore, after which it would wait for two minutes.
const NEW_MACHINES: [&str; 3] =
    ["docs/how-to/replace-a-board.md", "docs/how-to/back-up-the-server.md", "docs/how-to/add-a-server.md"];

const SERVER: &str = "server";
const SITE: &str = "van";

#[test]
#[ignore = "needs mosquitto and python3"]
fn daily_work_needs_mosquitto_needs_python3() {
    Fleet::follow(&DAILY_WORK);
}

#[test]
#[ignore = "needs mosquitto"]
fn new_machines_needs_mosquitto() {
    Fleet::follow(&NEW_MACHINES);
}

pub(super) fn is_tested(page: &str) -> bool {
    page == START || DAILY_WORK.contains(&page) || NEW_MACHINES.contains(&page)
}

struct Machine {
    /// Declared first, so that the node is killed before its home directory is deleted.
    service: Option<NodeProcess>,
    root: User,
    address: String,
}

struct Fleet {
    machines: HashMap<String, Machine>,
    /// The directory for backups, which outlasts the machines.
    backups: tempfile::TempDir,
    site_mqtt_port: u16,
    server_mqtt_port: u16,
    admin_port: u16,
}

impl Fleet {
    fn follow(pages: &[&str]) {
        let mut fleet = Self {
            machines: HashMap::new(),
            backups: tempfile::tempdir().unwrap(),
            site_mqtt_port: reserve_port(),
            server_mqtt_port: reserve_port(),
            admin_port: reserve_port(),
        };
        for page in [START].iter().chain(pages) {
            println!("following {page}");
            for (kind, content) in fenced(&read(page)) {
                match kind.split(' ').collect::<Vec<_>>()[..] {
                    ["console"] => steps(content).iter().for_each(|step| fleet.run(step)),
                    ["sh", file] => fleet.save(file, &fleet.localized(SERVER, content)),
                    ["toml", file] => fleet.save(file, &fleet.localized(SITE, content)),
                    ["toml", file, "changes"] => fleet.edit(file, &fleet.localized(SITE, content)),
                    _ => {}
                }
            }
        }
    }

    fn run(&mut self, step: &Step<'_>) {
        let name = step.machine.expect("each prompt names a machine");
        match step.command.split(' ').collect::<Vec<_>>()[..] {
            ["apt", "install", "./macula_*.deb", ..] => self.install(name),
            ["apt", "install", "mosquitto-clients" | "python3"] => {}
            ["systemctl", "start", "macula"] => self.start(name),
            ["systemctl", "stop", "macula"] => self.stop(name),
            ["systemctl", "restart", "macula"] => {
                self.stop(name);
                self.start(name);
            }
            ["apt" | "systemctl", ..] => panic!("`{}` would change the real machine", step.command),
            _ => until_printed(&self.machines[name].root, &self.localized(name, step.command), step),
        }
    }

    /// Creates a machine. It takes the place and the address of an earlier one with that name.
    fn install(&mut self, name: &str) {
        let address =
            self.machines.remove(name).map_or_else(|| reserve_addr().to_string(), |old| old.address);
        let root = User::with_relaxed_timing();
        let file = root.home().join("macula.toml");
        self.machines.insert(name.to_owned(), Machine { service: None, root, address });
        fs::write(file, self.localized(name, &read("xtask/dist/debian/macula.toml"))).unwrap();
        self.start(name);
    }

    fn start(&mut self, name: &str) {
        let machine = self.machines.get_mut(name).unwrap();
        let mut command = machine.root.shell("exec macula_ctl start --config macula.toml -o ndjson");
        command.env("MACULA_NODE_ADDRESS", &machine.address);
        if name == SITE {
            // A real board takes this from its host name.
            command.env("MACULA_SCOPE_NAME", name);
        }
        machine.service = Some(machine.root.launched(name, command));
    }

    fn stop(&mut self, name: &str) {
        let machine = self.machines.get_mut(name).unwrap();
        let stopped = machine.root.ctl(&["stop"]);
        assert_eq!(stopped.code(), 0, "{name}: {}", stopped.stderr());
        machine.service = None;
    }

    fn save(&self, file: &str, content: &str) {
        fs::write(self.machines[SERVER].root.home().join(file), content).unwrap();
    }

    /// Replaces the lines of a TOML file that have the same keys as `changes`, and appends the other changes.
    fn edit(&self, file: &str, changes: &str) {
        let text = fs::read_to_string(self.machines[SERVER].root.home().join(file)).unwrap();
        let mut lines: Vec<&str> = text.lines().collect();
        for change in changes.lines() {
            let key = change.split(" = ").next();
            match lines.iter_mut().find(|line| line.split(" = ").next() == key) {
                Some(line) => *line = change,
                None => lines.push(change),
            }
        }
        self.save(file, &lines.join("\n"));
    }

    /// Replaces the documented paths, hosts and ports with those of the machine `name`.
    fn localized(&self, name: &str, text: &str) -> String {
        let mqtt_port = if name == SITE { self.site_mqtt_port } else { self.server_mqtt_port };
        let address = self.machines.get(name).map_or("", |machine| &machine.address);
        let server_home = self.machines[SERVER].root.home().display();
        text.replace("admin.http 8080", &format!("admin.http {}", self.admin_port))
            .replace("0.0.0.0:1883", &format!("127.0.0.1:{mqtt_port}"))
            .replace("mqtt 1883", &format!("mqtt {mqtt_port}"))
            .replace("-p 1883", &format!("-p {mqtt_port}"))
            .replace("[::]:4000", address)
            .replace("scp root@hub.example.org:", &format!("cp {server_home}/"))
            .replace("hub.example.org", address)
            .replace("hub2.example.org", address)
            .replace(
                "/usr/share/macula/",
                concat!("python3 ", env!("CARGO_MANIFEST_DIR"), "/../xtask/dist/debian/"),
            )
            .replace("/etc/macula", "~")
            .replace("/var/lib/macula", "~/.local/state/macula")
            .replace("/var/backups/macula", self.backups.path().to_str().unwrap())
    }
}
