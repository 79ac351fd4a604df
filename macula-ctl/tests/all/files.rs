//! TLS files, passphrase files and scripts in various encodings, and changes to them at run time.

#![cfg(target_os = "linux")]

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;
use std::process::{Command, Stdio};

use macula_testkit::blocking::wait_until;

use crate::support::User;
use crate::typed::{ctl_prints, prints};

const START: [&str; 5] = ["start", "--listen", "127.0.0.1:0", "-o", "ndjson"];

/// Creates `NAME.pem` and `NAME.key` for each name.
fn make_pairs(user: &User, names: &[&str]) {
    for name in names {
        let key = format!("-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key");
        prints(user, &format!("openssl req -x509 {key} -out {name}.pem -days 300 -subj /CN={name}"), 0, &[]);
    }
}

/// Returns whether the listener at `addr` presents the certificate in `NAME.pem`.
fn presents(user: &User, addr: &str, name: &str) -> bool {
    let client = Command::new("openssl").args(["s_client", "-connect", addr]).stdin(Stdio::null()).output();
    let certificate = fs::read_to_string(user.home().join(format!("{name}.pem"))).unwrap();
    String::from_utf8_lossy(&client.unwrap().stdout).contains(&certificate)
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// Replaces a listener's certificate and key, first by command and then by overwriting the files one at a
/// time.
fn change_pair(user: &User, addr: &str, chain_setting: &str, key_setting: &str) {
    ctl_prints(
        user,
        &format!("config set {chain_setting} first.pem {key_setting} first.key"),
        0,
        &["first.key"],
    );
    assert!(presents(user, addr, "first"));

    ctl_prints(user, &format!("config set {chain_setting} second.pem"), 9, &["does not match", "together"]);
    ctl_prints(user, &format!("config set {key_setting} second.key"), 9, &["does not match", "together"]);
    ctl_prints(
        user,
        &format!("config set {chain_setting} second.key {key_setting} second.pem"),
        2,
        &["swapped"],
    );
    ctl_prints(user, &format!("config get {chain_setting}"), 0, &["first.pem"]);
    assert!(presents(user, addr, "first"));

    let save = |from: &str, to: &str| {
        let text = fs::read_to_string(user.home().join(from)).unwrap().replace('\n', "\r\n");
        fs::write(user.home().join(to), utf16(&text)).unwrap();
    };
    save("second.pem", "live.pem");
    save("second.key", "live.key");
    ctl_prints(user, &format!("config set {key_setting} live.key {chain_setting} live.pem"), 0, &[]);
    assert!(presents(user, addr, "second"));

    save("first.pem", "live.pem");
    user.wait_for_log("node", "the previous certificate stays in use");
    assert!(presents(user, addr, "second"));
    assert!(user.ctl(&["health", "-o", "json"]).stdout().contains("does not match"));
    save("first.key", "live.key");
    wait_until("the renewed certificate is presented", || presents(user, addr, "first"));
}

#[test]
#[ignore = "needs openssl"]
fn gateway_swaps_certificate_and_key_atomically_needs_openssl() {
    let user = User::new();
    make_pairs(&user, &["first", "second"]);
    let _node = user.launch("node", &START, &[("MACULA_GATEWAY_MQTT_TLS", "127.0.0.1:0")]);
    let status = user.json(&["status"]);
    change_pair(&user, status["doors"][0]["addr"].as_str().unwrap(), "gateway.cert_file", "gateway.key_file");
}

#[test]
#[ignore = "needs openssl"]
fn admin_port_swaps_certificate_and_key_atomically_needs_openssl() {
    let user = User::new();
    make_pairs(&user, &["first", "second"]);
    let _node = user.launch("node", &START, &[("MACULA_ADMIN_HTTP", "127.0.0.1:0")]);
    let status = user.json(&["status"]);
    let addr = status["http"].as_str().unwrap().trim_start_matches("http://");
    change_pair(&user, addr, "admin.https_cert_file", "admin.https_key_file");
}

#[test]
fn several_keys_change_atomically() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listener = format!("gateway.mqtt {}", taken.local_addr().unwrap());
    for (more, code, cause) in [
        ("rpc.cache_enabled perhaps", 2, "perhaps"),
        ("rpc.cache_enabled", 2, "has no value"),
        ("rpc.default_timeout 3s", 2, "twice"),
        ("gateway.client_ca_file missing.pem", 2, "No such file"),
        (listener.as_str(), 9, "choose another port"),
    ] {
        ctl_prints(&user, &format!("config set rpc.default_timeout 2s {more}"), code, &[cause]);
        assert_eq!(user.json(&["config", "get", "rpc.default_timeout"])["source"], "default", "{more}");
    }
    ctl_prints(&user, "config set rpc.default_timeout 2s rpc.cache_enabled false", 0, &["2s", "false"]);
    assert_eq!(user.json(&["config", "get", "rpc.cache_enabled"])["value"], false);
}

#[test]
fn unusable_security_file_prevents_startup() {
    let user = User::new();
    fs::write(user.home().join("empty"), "").unwrap();
    for variable in
        ["GATEWAY_CLIENT_CA_FILE", "GATEWAY_CERT_FILE", "ADMIN_HTTPS_CERT_FILE", "SECURITY_PASSPHRASE_FILE"]
    {
        let mut command = user.command(&START);
        let ended = command.env(format!("MACULA_{variable}"), user.home().join("empty")).output().unwrap();
        let printed = String::from_utf8_lossy(&ended.stderr);
        assert!(!ended.status.success() && printed.contains("is empty"), "{variable}: {printed}");
    }
}

#[test]
fn windows_passphrase_file_protects_a_new_key() {
    let user = User::new();
    let file = user.home().join("windows");
    fs::write(&file, utf16("correct horse\r\n")).unwrap();
    let node = user.launch("node", &START, &[("MACULA_SECURITY_PASSPHRASE_FILE", file.to_str().unwrap())]);
    ctl_prints(&user, "mesh create home", 0, &[]);
    node.kill();
    let _node = user.start("node", &[]);
    ctl_prints(&user, "invite", 9, &["is locked"]);
    let unlocked =
        user.ctl_with(&["cert", "unlock", "--passphrase-file", "-"], b"\xef\xbb\xbfcorrect horse\r\n");
    assert_eq!(unlocked.code(), 0, "{}", unlocked.stderr());
}

#[test]
#[ignore = "needs root"]
fn new_files_belong_to_the_directory_owner_needs_root() {
    fn assert_owned(path: &Path) {
        assert_eq!(path.metadata().unwrap().uid(), SERVICE, "{}", path.display());
        for entry in fs::read_dir(path).into_iter().flatten() {
            assert_owned(&entry.unwrap().path());
        }
    }
    const SERVICE: u32 = 65_534;
    let user = User::new();
    let service = user.home().join("service");
    fs::create_dir(&service).unwrap();
    chown(&service, Some(SERVICE), Some(SERVICE)).expect("this test needs root");
    let data = service.join("data");
    let data = data.to_str().unwrap();
    ctl_prints(&user, &format!("mesh create home --data-dir {data}"), 0, &[]);
    prints(&user, &format!("echo secret | macula_ctl user add anna --file {data}/users"), 0, &[]);
    let node = user.start("node", &["--data-dir", data]);
    ctl_prints(&user, "log append orders chair", 0, &[]);
    ctl_prints(&user, "token create --role viewer monitor", 0, &[]);
    ctl_prints(&user, "stop", 0, &[]);
    node.wait();
    assert_owned(&service);
}

#[test]
fn script_with_crlf_is_rejected_with_the_cause() {
    let user = User::new();
    let _node = user.start("node", &[]);
    user.script("dos.sh", "");
    fs::write(user.home().join("dos.sh"), "#!/bin/sh\r\necho\r\n").unwrap();
    ctl_prints(&user, "serve job --exec ./dos.sh", 2, &["./dos.sh", "Windows line endings"]);
    ctl_prints(&user, "lock run job -- ./dos.sh", 2, &["./dos.sh", "Windows line endings"]);
}

#[test]
fn node_switches_to_other_files_with_the_same_key() {
    let user = User::new();
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../macula-transport/src/credential/samples");
    let copy = |sample: &str, name: &str| fs::copy(samples.join(sample), user.home().join(name)).unwrap();
    for name in ["old", "new"] {
        copy("node.pem", &format!("{name}.pem"));
        copy("ed25519.key", &format!("{name}.key"));
    }
    let other = macula_transport::Identity::generate();
    fs::write(user.home().join("other.pem"), other.chain_pem() + &other.key_pem()).unwrap();
    let config = user.home().join("node.toml");
    fs::write(&config, "[quic]\ncert_file = 'old.pem'\nkey_file = 'old.key'\n").unwrap();
    let _node = user.start("node", &["--config", config.to_str().unwrap()]);

    ctl_prints(&user, "config set quic.cert_file other.pem", 2, &["other.pem", "matches this node's key"]);
    ctl_prints(
        &user,
        "config set quic.cert_file other.pem quic.key_file other.pem",
        2,
        &["identity", "restart"],
    );
    ctl_prints(&user, "config set quic.cert_file ''", 2, &["restart"]);
    ctl_prints(&user, "config set quic.cert_file new.pem quic.key_file new.key", 0, &["new.pem"]);
    copy("request.csr", "new.pem");
    wait_until("the new file is watched", || {
        user.ctl(&["health", "-o", "json"]).stdout().contains("new.pem")
    });
}
