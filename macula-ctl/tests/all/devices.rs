//! What operators see of MQTT devices and of links to other meshes.

#![cfg(target_os = "linux")]

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use macula_testkit::TIMEOUT;

use crate::gateway;
use crate::support::User;
use crate::typed::{ctl_prints, eventually_prints, prints};

#[track_caller]
fn gets(device: &mut TcpStream, packet: &[u8]) {
    let mut found = vec![0; packet.len()];
    device.read_exact(&mut found).unwrap();
    assert_eq!(found, packet);
}

/// The packets follow MQTT 3.1.1, section 3.
#[test]
fn device_unsubscribes_and_is_listed_while_offline() {
    let user = User::new();
    let _node = gateway::start(&user, "node", &[]);
    let mut device = TcpStream::connect(gateway::mqtt(&user, "node")).unwrap();
    device.set_read_timeout(Some(TIMEOUT)).unwrap();
    let connect = b"\x10\x10\x00\x04MQTT\x04\x00\x00\x3c\x00\x04lamp";
    let subscribe = b"\x82\x0e\x00\x01\x00\x03a/b\x00\x00\x03a/c\x00";
    device.write_all(connect).unwrap();
    gets(&mut device, b"\x20\x02\x00\x00");
    device.write_all(subscribe).unwrap();
    gets(&mut device, b"\x90\x04\x00\x01\x00\x00");
    ctl_prints(&user, "publish a.b 1", 0, &[]);
    gets(&mut device, b"\x30\x06\x00\x03a/b1");

    let unsubscribe = b"\xa2\x07\x00\x02\x00\x03a/b";
    device.write_all(unsubscribe).unwrap();
    gets(&mut device, b"\xb0\x02\x00\x02");
    ctl_prints(&user, "publish a.b 2", 0, &[]);
    ctl_prints(&user, "publish a.c 3", 0, &[]);
    gets(&mut device, b"\x30\x06\x00\x03a/c3");

    eventually_prints(&user, "clients", 0, &["USER CLIENT BY FROM", "anonymous lamp mqtt 127.0.0.1"]);
    drop(device);
    eventually_prints(&user, "clients", 0, &["anonymous lamp away"]);
}

#[test]
fn link_traffic_and_state_appear_in_metrics() {
    let house = User::new();
    let garden = User::new();
    let start = ["start", "--listen", "127.0.0.1:0", "-o", "ndjson"];
    let there = garden.launch("node", &start, &[("MACULA_GATEWAY_HTTP", "127.0.0.1:0")]);
    prints(&garden, "echo 'a long secret' | macula_ctl user add house", 0, &[]);
    let listener = garden.json(&["status"])["doors"][0]["addr"].as_str().unwrap().to_owned();
    let link = format!("url = \"http://{listener}\"\nuser = \"house\"\npassword_file = \"password\"");
    fs::write(house.home().join("links.toml"), format!("[garden]\n{link}\nsend = [\"home.#\"]\n")).unwrap();
    fs::write(house.home().join("password"), "a long secret").unwrap();
    let file = house.home().join("links.toml");
    let _here = house.launch("node", &start, &[("MACULA_GATEWAY_LINKS_FILE", file.to_str().unwrap())]);

    let shows = |name: &str, value: u32| {
        eventually_prints(
            &house,
            "metrics",
            0,
            &[&format!("macula_gateway_link_{name}{{link=\"garden\"}} {value} ")],
        );
    };
    shows("up", 1);
    ctl_prints(&house, "publish home.light on", 0, &[]);
    shows("sent_total", 1);
    shows("received_total", 0);
    there.kill();
    shows("up", 0);
}
