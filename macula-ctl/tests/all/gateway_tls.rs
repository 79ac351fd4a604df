//! Revocation lists, RSA certificates and record sizes of the gateway, with OpenSSL as the client.

#![cfg(target_os = "linux")]

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};

use serde_json::json;

use crate::docs::blocks;
use crate::gateway::{hello, start};
use crate::support::User;
use crate::typed::{ctl_prints, prints};

const MANUAL: &str = include_str!("../../../docs/reference/gateway.md");

/// The options that restrict OpenSSL to the one cipher suite of Tasmota.
const TASMOTA: &str = "-tls1_2 -cipher ECDHE-RSA-AES128-GCM-SHA256";

/// MQTT 3.1.1 CONNACK return code (§3.2.2.3).
const ACCEPTED: u8 = 0;

/// An MQTT client that connects through `openssl s_client`.
pub(crate) struct TlsDevice(Child);

impl TlsDevice {
    /// Returns the client and the CONNACK return code.
    pub(crate) fn connect(user: &User, id: &str, options: &str) -> (Self, u8) {
        let mut command = Command::new("openssl");
        command.args(["s_client", "-quiet", "-connect", &listener(user)]).args(options.split_whitespace());
        command.current_dir(user.home()).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut device = Self(command.spawn().unwrap());
        let connack = device.exchange(&hello(id, None), 4);
        (device, connack[3])
    }

    fn exchange(&mut self, request: &[u8], answer_bytes: usize) -> Vec<u8> {
        self.0.stdin.as_mut().unwrap().write_all(request).unwrap();
        let mut answer = vec![0; answer_bytes];
        self.0.stdout.as_mut().unwrap().read_exact(&mut answer).unwrap();
        answer
    }
}

impl Drop for TlsDevice {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn listener(user: &User) -> String {
    user.json(&["status"])["doors"][0]["addr"].as_str().unwrap().to_owned()
}

/// Runs the script in the manual that contains `word`.
pub(crate) fn follow_manual(user: &User, word: &str) {
    let script = blocks(MANUAL, "sh").find(|script| script.contains(word)).unwrap();
    let ended = Command::new("sh").args(["-ec", script]).current_dir(user.home()).output().unwrap();
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
}

/// Performs a handshake, and returns OpenSSL's report.
fn handshake(user: &User, options: &str) -> String {
    let line = format!("openssl s_client -connect {} {options} </dev/null", listener(user));
    String::from_utf8_lossy(&user.shell(&line).output().unwrap().stdout).into_owned()
}

#[test]
#[ignore = "needs openssl"]
fn revoked_certificate_is_disconnected_and_cannot_resume_needs_openssl() {
    let user = User::new();
    follow_manual(&user, "-CAkey");
    let issue = "openssl req -x509 -CA ca.pem -CAkey ca.key -newkey ed25519 -nodes -subj /CN=anna";
    prints(&user, &format!("{issue} -keyout new.key -out new.pem -addext basicConstraints=CA:FALSE"), 0, &[]);
    // Local clients are admitted anonymously, which must not help a revoked one.
    let _node = start(&user, "node", &[]);
    ctl_prints(&user, "config set gateway.client_ca_file ca.pem", 0, &[]);
    let lost = "-tls1_2 -cert anna.pem -key anna.key";
    let (_lost, code) = TlsDevice::connect(&user, "lost", lost);
    assert_eq!(code, ACCEPTED);
    handshake(&user, &format!("{lost} -sess_out session"));

    // The manual's list has version 1.
    follow_manual(&user, "-gencrl");
    ctl_prints(&user, "config set gateway.client_crl_file revoked.pem", 0, &[]);
    user.wait_for(&["clients"], "disconnected", |clients| clients == &json!([]));
    assert_ne!(TlsDevice::connect(&user, "lost", lost).1, ACCEPTED);
    user.wait_for_log("node", "it has been revoked");
    let resumed = "-tls1_2 -sess_in session";
    assert!(handshake(&user, resumed).contains("Reused,"));
    assert_ne!(TlsDevice::connect(&user, "lost", resumed).1, ACCEPTED);

    let new = "-cert new.pem -key new.key";
    let (mut phone, code) = TlsDevice::connect(&user, "new", new);
    assert_eq!(code, ACCEPTED);
    fs::write(user.home().join("revoked.pem"), "").unwrap();
    user.wait_for_log("node", "no client certificate is accepted");
    assert_ne!(TlsDevice::connect(&user, "second", new).1, ACCEPTED);
    // PINGREQ and PINGRESP (§3.12) show that the open connection stays.
    assert_eq!(phone.exchange(&[0xc0, 0], 2), [0xd0, 0]);
}

#[test]
#[ignore = "needs openssl"]
fn generated_rsa_certificate_keeps_its_key_needs_openssl() {
    let user = User::new();
    let public_key = || {
        let client =
            format!("openssl s_client -connect {} {TASMOTA} </dev/null 2>/dev/null", listener(&user));
        prints(&user, &format!("{client} | openssl x509 -noout -pubkey"), 0, &["PUBLIC KEY"])
    };
    let node = start(&user, "node", &[]);
    let first = public_key();
    assert!(handshake(&user, "-tls1_2").contains("Cipher is ECDHE-ECDSA"));
    ctl_prints(&user, "stop", 0, &[]);
    node.wait();

    // A new name makes the node renew the certificate.
    let _node = start(&user, "node", &[("MACULA_ADMIN_HTTP_NAMES", "mqtt.example.org")]);
    assert_eq!(public_key(), first);
    let report = handshake(&user, &format!("{TASMOTA} -verify_hostname mqtt.example.org"));
    assert!(!report.contains("hostname mismatch"), "{report}");
}

#[test]
#[ignore = "needs openssl"]
fn configured_rsa_certificate_serves_only_clients_that_need_it_needs_openssl() {
    let user = User::new();
    for (name, key) in [("ec", "ec -pkeyopt ec_paramgen_curve:P-256"), ("rsa", "rsa:2048")] {
        let files = format!("-keyout {name}.key -out {name}.pem");
        prints(&user, &format!("openssl req -x509 -newkey {key} -nodes {files} -subj /CN={name}"), 0, &[]);
    }
    let pem = |name: &str| fs::read_to_string(user.home().join(name)).unwrap();
    let _node = start(&user, "node", &[]);
    ctl_prints(&user, "config set gateway.cert_file ec.pem gateway.key_file ec.key", 0, &[]);
    assert!(!handshake(&user, TASMOTA).contains("BEGIN CERTIFICATE"));
    user.wait_for_log("node", "needs an RSA certificate");

    ctl_prints(
        &user,
        "config set gateway.rsa_cert_file ec.pem gateway.rsa_key_file ec.key",
        9,
        &["no RSA key"],
    );
    ctl_prints(&user, "config set gateway.rsa_cert_file rsa.pem gateway.rsa_key_file rsa.key", 0, &[]);
    for (options, expected) in [
        (TASMOTA, "rsa.pem"),
        ("-sigalgs rsa_pss_rsae_sha256", "rsa.pem"),
        ("-tls1_2", "ec.pem"),
        ("", "ec.pem"),
    ] {
        assert!(handshake(&user, options).contains(&pem(expected)), "{options}");
    }
}

#[test]
#[ignore = "needs openssl"]
fn records_are_limited_on_request_or_by_setting_needs_openssl() {
    let user = User::new();
    let _node = start(&user, "node", &[]);
    // The longest record holds the RSA certificate. In TLS 1.2 it is not encrypted, so it has no overhead.
    let longest = |options: &str| {
        let report = handshake(&user, &format!("{TASMOTA} -msg {options}"));
        let lines: Vec<&str> = report.lines().collect();
        let headers =
            lines.windows(2).filter(|pair| pair[0].starts_with("<<<") && pair[0].contains("RecordHeader"));
        let lengths = headers.map(|pair| pair[1].split_whitespace().skip(3).collect::<String>());
        lengths.map(|length| usize::from_str_radix(&length, 16).unwrap()).max().unwrap()
    };
    assert!(longest("") > 600);
    assert_eq!(longest("-maxfraglen 512"), 512);
    ctl_prints(&user, "config set gateway.mqtt_tls_record_bytes_max 600", 0, &[]);
    assert_eq!(longest(""), 600);
    assert_eq!(longest("-maxfraglen 512"), 512);
}
