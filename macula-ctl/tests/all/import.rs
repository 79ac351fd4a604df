//! `import mosquitto`, with the imported node running and compared to a real mosquitto.

#![cfg(target_os = "linux")]

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use macula_testkit::mqtt::{Client, Options};
use macula_testkit::process::Process;
use macula_testkit::reserve_port;
use serde_json::Value;

use crate::support::{NodeProcess, Outcome, User, mode};

/// The password of all users, and its hash from `mosquitto_passwd`.
const PASSWORD: &str = "secret";
const HASH: &str = "$7$101$OeSvI54RJcQo4747$nXsuZH6MCso71llqbtBrjFFH6AXhm+GmI4Xe/8mdHRVE96k3qmUvHQqIaoOqBjTED8x90GgO1zYK/mc6rYKueg==";

const USERS: [&str; 5] = ["admin", "anna", "ben", "dr. who", "a+b"];

#[test]
fn imported_node_needs_passwords_and_admits_no_other_node() {
    let house = House::new("log_dest stdout\n", None);
    let outcome = house.import(&[]);
    assert_eq!(outcome.code(), 0, "{outcome:?}");
    let printed = outcome.stdout();
    assert!(printed.contains("mosquitto.conf:4: log_dest: "), "{printed}");
    let start = format!("macula_ctl start --config {}\n", house.path("new/macula.toml").display());
    assert!(printed.ends_with(&start), "{printed}");
    assert_eq!(mode(house.path("new/users").as_ref()), 0o600);

    let node = house.start_node();
    assert!(connect(house.port, None, "a").is_none(), "local clients need a password");
    assert!(connect(house.port, Some("mallory"), "a").is_none());
    assert!(connect(house.port, Some("anna"), "a").unwrap().publish("home/door", b"open", false).unwrap());
    assert_eq!(house.user.json(&["mesh", "show"])["closed"], true);

    node.kill();
    fs::remove_dir_all(house.path("new/data")).unwrap();
    let config = house.path("new/macula.toml");
    let outcome = house.user.ctl(&["start", "--listen", "127.0.0.1:0", "--config", config.to_str().unwrap()]);
    assert!(outcome.code() != 0 && outcome.stderr().contains("node.id"), "{outcome:?}");
}

#[test]
fn files_are_replaced_only_with_consent_and_all_together() {
    let house = House::new("", Some("topic read #\n"));
    let users = house.path("new/users");
    fs::create_dir(house.path("new")).unwrap();
    fs::write(&users, "mine").unwrap();
    fs::set_permissions(&users, fs::Permissions::from_mode(0o644)).unwrap();
    let assert_unchanged = |outcome: Outcome, code: i32| {
        assert_eq!(outcome.code(), code, "{outcome:?}");
        assert_eq!(fs::read_dir(house.path("new")).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(&users).unwrap(), "mine");
    };
    let conf = house.path("mosquitto.conf");
    let typed = format!("import mosquitto '{}' --to '{}'", conf.display(), house.path("new").display());
    assert_unchanged(house.import(&[]), 9);
    assert_unchanged(house.user.ctl_in_terminal(&typed, "n\n"), 9);
    // No broker is running.
    assert_unchanged(house.import(&["--force", "--retained"]), 10);
    let valid = fs::read_to_string(&conf).unwrap();
    fs::write(&conf, format!("{valid}certfile passwd\nkeyfile passwd\n")).unwrap();
    assert_unchanged(house.import(&["--force"]), 2);

    fs::write(&conf, valid).unwrap();
    assert_eq!(house.user.ctl_in_terminal(&typed, "y\n").code(), 0);
    assert!(fs::read_to_string(&users).unwrap().contains(HASH));
    assert_eq!(mode(users.as_ref()), 0o600);
    let first = fs::read_to_string(house.path("new/macula.toml")).unwrap();
    assert_eq!(house.import(&["--force"]).code(), 0);
    assert_eq!(fs::read_to_string(house.path("new/macula.toml")).unwrap(), first, "the node keeps its id");
}

#[test]
fn invalid_bridge_does_not_take_the_others_with_it() {
    let bridge = "connection cloud\naddress 127.0.0.1:1\nremote_username house\nremote_password secret\n\
                  bridge_protocol_version mqttv50\nkeepalive_interval 30\nbridge_max_packet_size 1000\n\
                  cleansession true\ntry_private false\nbridge_outgoing_retain false\n\
                  topic # both 1 a/ b/\ntopic \"\" in 0 here there\n";
    let house = House::new(bridge, None);
    let outcome = house.import(&[]);
    assert_eq!(outcome.code(), 0, "{outcome:?}");
    let links = fs::read_to_string(house.path("new/links.toml")).unwrap();
    assert!(links.contains("outgoing_retain = false"), "{links}");

    let broken = "connection broken\naddress 127.0.0.1:1\nnotification_topic state/#\ntopic a\n";
    let house = House::new(&format!("{broken}{bridge}topic $share/g/jobs in\n"), None);
    let printed = house.import(&[]).stdout();
    assert!(printed.contains(":4: connection: the bridge is not converted: `state_topic`"), "{printed}");
    assert!(printed.contains("shared subscription"), "{printed}");
    assert_eq!(
        fs::read_to_string(house.path("new/links.toml")).unwrap().lines().count(),
        links.lines().count()
    );
}

#[test]
fn one_user_can_take_all_connections() {
    let house = House::new("max_connections 30\n", None);
    assert_eq!(house.import(&[]).code(), 0);
    let _node = house.start_node();
    let devices: Vec<Client> =
        (0..30).filter_map(|id| connect(house.port, Some("anna"), &id.to_string())).collect();
    assert_eq!(devices.len(), 30);
}

#[test]
#[ignore = "needs mosquitto"]
fn retained_dollar_topics_are_copied_if_they_are_named_needs_mosquitto() {
    let house = House::new("connection c\naddress 127.0.0.1:1\ntopic $cloud/# in\n", None);
    let mosquitto = house.start_mosquitto();
    let mut publisher = connect(house.port, Some("anna"), "p").unwrap();
    for topic in ["$aws/a", "$cloud/a", "$named/a", "$hidden/a"] {
        assert!(publisher.publish(topic, b"on", true).unwrap());
    }
    let printed = house.import(&["--retained", "--user", "ben", "--retained-prefix", "$named"]).stdout();
    assert!(printed.contains("copied 3 retained") && printed.contains("--retained-prefix"), "{printed}");
    drop(mosquitto);

    let _node = house.start_node();
    let mut subscriber = connect(house.port, Some("anna"), "s").unwrap();
    subscriber.subscribe("$named/#", 0).unwrap();
    assert_eq!(subscriber.receive().unwrap().0, "$named/a");
}

#[test]
#[ignore = "needs mosquitto"]
fn retained_messages_survive_the_takeover_of_the_port_needs_mosquitto() {
    // More messages than mosquitto queues for a client that acknowledges them one by one.
    let house = House::new("max_queued_messages 100\n", None);
    let mut topics: BTreeSet<String> = (0..150).map(|number| format!("house/{number}")).collect();
    topics.extend(["Küche/v1.0 lamp", "/leading"].map(String::from));
    let mosquitto = house.start_mosquitto();
    // The node keeps its default queue.
    let conf = house.path("mosquitto.conf");
    fs::write(&conf, fs::read_to_string(&conf).unwrap().replace("max_queued_messages 100\n", "")).unwrap();
    let mut publisher = connect(house.port, Some("anna"), "p").unwrap();
    for topic in &topics {
        assert!(publisher.publish(topic, topic.as_bytes(), true).unwrap());
    }
    let outcome = house.import(&["--retained", "--user", "ben", "-o", "json"]);
    let report: Value = serde_json::from_str(&outcome.stdout()).unwrap();
    assert_eq!(report["retained"], topics.len(), "{report}");
    drop(mosquitto);

    let _node = house.start_node();
    let mut subscriber = connect(house.port, Some("anna"), "s").unwrap();
    subscriber.subscribe("#", 0).unwrap();
    while !topics.is_empty() {
        let (topic, payload) = subscriber.receive().unwrap();
        assert!(topic == payload && topics.remove(&topic), "{topic}: {payload}");
    }
}

#[test]
#[ignore = "needs mosquitto and openssl"]
fn listeners_admit_the_same_clients_as_mosquitto_needs_mosquitto_needs_openssl() {
    let house = House::new("", Some("user anna\ntopic home/#\nuser phone\ntopic phone/#\n"));
    let request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    let signed = "-CA ca.pem -CAkey ca.key -addext basicConstraints=critical,CA:FALSE";
    let script = format!(
        "{request} -keyout ca.key -out ca.pem -subj /CN=House && \
         {request} {signed} -keyout server.key -out server.pem -subj /CN=127.0.0.1 \
         -addext subjectAltName=IP:127.0.0.1 && \
         {request} {signed} -keyout phone.key -out phone.pem -subj /CN=phone"
    );
    let issued = house.user.shell(&script).output().unwrap();
    assert!(issued.status.success(), "{issued:?}");
    let ports =
        [("local", reserve_port()), ("lan", house.port), ("named", reserve_port()), ("both", reserve_port())];
    let [local, lan, named, both] = ports.map(|(_, port)| format!("listener {port} 127.0.0.1\n"));
    let home = house.user.home().display();
    let users = format!("password_file {home}/passwd\nacl_file {home}/acl\n");
    let tls = format!(
        "cafile {home}/ca.pem\ncertfile {home}/server.pem\nkeyfile {home}/server.key\nrequire_certificate true\n"
    );
    let conf = format!(
        "per_listener_settings true\nuser root\n{local}allow_anonymous true\n{lan}{users}\
         {named}{users}{tls}use_identity_as_username true\n{both}{users}{tls}"
    );
    fs::write(house.path("mosquitto.conf"), conf).unwrap();

    let certificate = "--cafile ca.pem --cert phone.pem --key phone.key";
    let password = format!("-u anna -P {PASSWORD}");
    let logins = [
        ("nothing", String::new()),
        ("password", password.clone()),
        ("password over TLS", format!("--cafile ca.pem {password}")),
        ("certificate", certificate.to_owned()),
        ("certificate and password", format!("{certificate} {password}")),
    ];
    let probe = || {
        let mut allowed = Vec::new();
        for ((listener, port), (login, options)) in
            ports.iter().flat_map(|port| logins.iter().map(move |login| (port, login)))
        {
            // Unlike mosquitto, the gateway also accepts TLS on a plain listener.
            if options.contains("--cafile") != matches!(*listener, "named" | "both") {
                continue;
            }
            for topic in ["home/door", "phone/place"] {
                let line =
                    format!("mosquitto_pub -h 127.0.0.1 -p {port} -V 5 -q 1 -t {topic} -m x {options}");
                let output = house.user.shell(&line).output().unwrap();
                // A denied publish only causes a warning.
                if output.status.success() && output.stderr.is_empty() {
                    allowed.push(format!("{listener}: {login} writes {topic}"));
                }
            }
        }
        allowed
    };
    let expected = [
        "local: nothing writes home/door",
        "local: nothing writes phone/place",
        "local: password writes home/door",
        "local: password writes phone/place",
        "lan: password writes home/door",
        "named: certificate writes phone/place",
        "named: certificate and password writes phone/place",
        "both: certificate and password writes home/door",
    ];
    let mosquitto = house.start_mosquitto();
    assert_eq!(probe(), expected);
    drop(mosquitto);
    let outcome = house.import(&[]);
    assert_eq!(outcome.code(), 0, "{outcome:?}");
    let _node = house.start_node();
    assert_eq!(probe(), expected);
    let line = format!("mosquitto_pub -h 127.0.0.1 -p {} -t phone/place -m x {certificate}", house.port);
    assert!(!house.user.shell(&line).output().unwrap().status.success(), "`lan` accepts only passwords");
}

#[test]
fn logins_of_the_home_assistant_add_on_keep_their_passwords() {
    let house = House::new("", None);
    fs::write(house.path("pw"), format!("addons:{}\n", HASH.replace("$7$", "PBKDF2$sha512$"))).unwrap();
    let conf = format!(
        "auth_plugin /usr/share/mosquitto/go-auth.so\nauth_opt_backends files,http\n\
         auth_opt_files_password_path /etc/mosquitto/pw\nauth_opt_http_host 127.0.0.1\n\
         auth_opt_http_superuser_uri /superuser\nlistener {} 127.0.0.1\n",
        house.port
    );
    fs::write(house.path("mosquitto.conf"), conf).unwrap();
    let printed = house.import(&[]).stdout();
    let command = printed.split('`').find(|part| part.starts_with("macula_ctl user add")).expect(&printed);
    let line = format!("echo {PASSWORD} | {}", command.replacen("NAME", "anna", 1));
    assert!(house.user.shell(&line).output().unwrap().status.success());

    let _node = house.start_node();
    for (user, is_admitted) in
        [(Some("addons"), true), (Some("anna"), true), (Some("ben"), false), (None, false)]
    {
        assert_eq!(connect(house.port, user, "a").is_some(), is_admitted, "{user:?}");
    }
}

#[test]
#[ignore = "needs openssl"]
fn add_on_with_tls_and_a_customize_folder_is_imported_through_mapped_paths_needs_openssl() {
    let house = House::new("", None);
    let script = "mkdir -p ssl share/mosquitto && echo 'acl_file /share/mosquitto/acl' >share/mosquitto/acl.conf && \
                  printf 'user addons\\ntopic home/#\\n' >share/mosquitto/acl && \
                  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=house \
                  -keyout ssl/privkey.pem -out ssl/fullchain.pem";
    assert!(house.user.shell(script).output().unwrap().status.success());
    fs::write(house.path("pw"), format!("addons:{}\n", HASH.replace("$7$", "PBKDF2$sha512$"))).unwrap();
    let conf = format!(
        "protocol mqtt\nauth_plugin /usr/share/mosquitto/go-auth.so\nauth_opt_backends files,http\n\
         auth_opt_files_password_path /etc/mosquitto/pw\nauth_opt_http_host 127.0.0.1\n\
         auth_opt_http_superuser_uri /superuser\ninclude_dir /share/mosquitto\nlistener {} 127.0.0.1\n\
         listener {} 127.0.0.1\ncafile /ssl/fullchain.pem\ncertfile /ssl/fullchain.pem\nkeyfile /ssl/privkey.pem\n",
        house.port,
        reserve_port()
    );
    fs::write(house.path("mosquitto.conf"), conf).unwrap();
    let outcome = house.import(&[]);
    assert!(outcome.code() == 2 && outcome.stderr().contains("--map-path"), "{outcome:?}");
    let [ssl, share] =
        ["ssl", "share"].map(|name| format!("--map-path=/{name}={}", house.path(name).display()));
    let outcome = house.import(&[&ssl, &share]);
    assert_eq!(outcome.code(), 0, "{outcome:?}");
    assert!(fs::read_to_string(house.path("new/macula.toml")).unwrap().contains("mqtt_tls"));

    let _node = house.start_node();
    let mut client = connect(house.port, Some("addons"), "a").unwrap();
    assert!(client.publish("home/door", b"open", false).unwrap());
    assert!(!client.publish("other", b"open", false).unwrap());
}

/// Rules that convert exactly. `admin` publishes the messages that the other users try to read.
const EXACT_ACL: &str = "\
topic read open/#
topic write open/door
pattern read end
user anna
topic home/#
topic deny home/safe/#
topic read  my room/+
pattern write tele/%u/#
user ben
topic read #
topic write +/door
topic deny cmnd/#
topic read $aws/door
user dr. who
topic write v1.0
pattern readwrite cmnd/%c
pattern deny home/safe/key
pattern write by-%u
user admin
topic readwrite #
topic readwrite $aws/#
";

/// Further rules that a policy can only approximate.
const NARROWED_ACL: &str = "\
pattern readwrite open/#
pattern deny open/%u
pattern deny tele/x%c/#
pattern write by-%c
";

const TOPICS: [&str; 20] = [
    "open",
    "open/door",
    "open/anna",
    "home",
    "home/door",
    "home/safe/key",
    "my room/lamp",
    "my room/lamp/2",
    "tele/anna/state",
    "tele/dr. who",
    "tele/anonymous",
    "cmnd/lamp",
    "cmnd/plug.1",
    "by-anna",
    "by-lamp",
    "v1.0",
    "v1/0",
    "$aws/door",
    "$aws/lamp",
    "$other/door",
];

#[test]
#[ignore = "needs mosquitto"]
fn access_decisions_equal_those_of_mosquitto_needs_mosquitto() {
    let users = [None, Some("anna"), Some("ben"), Some("dr. who")];
    let (original, imported) = permissions(EXACT_ACL, &users, &["lamp", "plug.1", "anna"]);
    assert!(original.len() > 50, "{original:#?}");
    assert_eq!(imported, original);
}

#[test]
#[ignore = "needs mosquitto"]
fn approximated_rules_never_grant_more_needs_mosquitto() {
    let acl = format!("{EXACT_ACL}{NARROWED_ACL}user a+b\ntopic read end\n");
    let users = [None, Some("anna"), Some("ben")];
    let (original, imported) = permissions(&acl, &users, &["lamp", "cmnd/lamp", "*"]);
    assert_eq!(imported.difference(&original).next(), None);
    assert!((50..original.len()).contains(&imported.len()), "{imported:#?}");
}

/// Returns the operations that mosquitto allows, and those that the imported node allows.
fn permissions(acl: &str, users: &[Option<&str>], ids: &[&str]) -> (BTreeSet<String>, BTreeSet<String>) {
    let house = House::new("allow_anonymous true\n", Some(acl));
    let probe = || {
        let mut allowed = BTreeSet::new();
        let mut admin = connect(house.port, Some("admin"), "admin").unwrap();
        for (user, id) in users.iter().flat_map(|user| ids.iter().map(move |id| (*user, *id))) {
            let round = format!("{user:?} {id}");
            let mut client = connect(house.port, user, id).unwrap();
            for topic in TOPICS {
                if client.publish(topic, b"own", false).unwrap() {
                    allowed.insert(format!("{round} writes {topic}"));
                }
            }
            client.subscribe("#", 0).unwrap();
            client.subscribe("$aws/#", 0).unwrap();
            for topic in TOPICS.into_iter().chain(["end"]) {
                admin.publish(topic, round.as_bytes(), false).unwrap();
            }
            loop {
                match client.receive().unwrap() {
                    (_, payload) if payload != round => {}
                    (topic, _) if topic == "end" => break,
                    (topic, _) => _ = allowed.insert(format!("{round} reads {topic}")),
                }
            }
        }
        // Mosquitto applies no `pattern` to a name with a wildcard.
        if connect(house.port, Some("a+b"), "lamp").unwrap().publish("cmnd/lamp", b"own", false).unwrap() {
            allowed.insert("a+b writes cmnd/lamp".to_owned());
        }
        allowed
    };
    let mosquitto = house.start_mosquitto();
    let original = probe();
    drop(mosquitto);
    let outcome = house.import(&[]);
    assert_eq!(outcome.code(), 0, "{outcome:?}");
    let _node = house.start_node();
    (original, probe())
}

/// A mosquitto configuration with one loopback listener and a password file.
struct House {
    user: User,
    port: u16,
}

impl House {
    fn new(more: &str, acl: Option<&str>) -> Self {
        let house = Self { user: User::new(), port: reserve_port() };
        let passwords = house.path("passwd");
        fs::write(&passwords, USERS.map(|name| format!("{name}:{HASH}\n")).concat()).unwrap();
        // Without `user`, a mosquitto that root starts switches to a user that cannot read these files.
        let mut conf = format!(
            "user root\nlistener {} 127.0.0.1\npassword_file {}\n{more}",
            house.port,
            passwords.display()
        );
        if let Some(acl) = acl {
            fs::write(house.path("acl"), acl).unwrap();
            conf += &format!("acl_file {}\n", house.path("acl").display());
        }
        fs::write(house.path("mosquitto.conf"), conf).unwrap();
        house
    }

    fn path(&self, name: &str) -> PathBuf {
        self.user.home().join(name)
    }

    /// Imports into the directory `new`, with the password on stdin.
    fn import(&self, options: &[&str]) -> Outcome {
        let conf = self.path("mosquitto.conf");
        let to = self.path("new");
        let command = ["import", "mosquitto", conf.to_str().unwrap(), "--to", to.to_str().unwrap()];
        self.user.ctl_with(&[&command[..], options].concat(), PASSWORD.as_bytes())
    }

    fn start_node(&self) -> NodeProcess {
        let config = self.path("new/macula.toml");
        self.user.start("node", &["--config", config.to_str().unwrap()])
    }

    fn start_mosquitto(&self) -> Process {
        start_mosquitto(&self.path("mosquitto.conf"))
    }
}

/// Starts mosquitto and waits until it is running.
pub(crate) fn start_mosquitto(conf: &Path) -> Process {
    let start =
        |program: &str| Process::spawn(Command::new(program).arg("-c").arg(conf).stderr(Stdio::piped()));
    // Debian installs it in /usr/sbin, which is only on root's PATH.
    let mut process = start("mosquitto").or_else(|_| start("/usr/sbin/mosquitto")).unwrap();
    let mut log = BufReader::new(process.take_stderr().unwrap()).lines();
    assert!(log.any(|line| line.unwrap().ends_with("running")), "mosquitto failed to start");
    // Drain the log so that mosquitto never blocks on a full pipe.
    std::thread::spawn(move || log.map_while(Result::ok).for_each(drop));
    process
}

/// Connects with MQTT 5, which unlike earlier versions tells whether a publish was allowed. Returns `None` if the server
/// refuses the client.
fn connect(port: u16, user: Option<&str>, id: &str) -> Option<Client> {
    let options = Options { is_v5: true, login: user.map(|user| (user, PASSWORD)), ..Options::CLEAN };
    match Client::connect(("127.0.0.1", port), id, options) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => None,
        connected => Some(connected.unwrap()),
    }
}
