//! A device that comes, changes its mind and goes, and a link to another mesh, as their operator sees them.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use crate::gateway;
use crate::support::{PATIENCE, User};
use crate::typed::{prints, says, soon_says};

#[track_caller]
fn gets(device: &mut TcpStream, packet: &[u8]) {
    let mut found = vec![0; packet.len()];
    device.read_exact(&mut found).unwrap();
    assert_eq!(found, packet);
}

/// The packets are those of MQTT 3.1.1, section 3.
#[test]
fn a_device_unsubscribes_from_one_topic_and_is_listed_while_it_is_away() {
    let user = User::new();
    let _node = gateway::start(&user, "node", &[]);
    let mut device = TcpStream::connect(gateway::mqtt(&user, "node")).unwrap();
    device.set_read_timeout(Some(PATIENCE)).unwrap();
    let connect = b"\x10\x10\x00\x04MQTT\x04\x00\x00\x3c\x00\x04lamp";
    let subscribe = b"\x82\x0e\x00\x01\x00\x03a/b\x00\x00\x03a/c\x00";
    device.write_all(connect).unwrap();
    gets(&mut device, b"\x20\x02\x00\x00");
    device.write_all(subscribe).unwrap();
    gets(&mut device, b"\x90\x04\x00\x01\x00\x00");
    says(&user, "publish a.b 1", 0, &[]);
    gets(&mut device, b"\x30\x06\x00\x03a/b1");

    let unsubscribe = b"\xa2\x07\x00\x02\x00\x03a/b";
    device.write_all(unsubscribe).unwrap();
    gets(&mut device, b"\xb0\x02\x00\x02");
    says(&user, "publish a.b 2", 0, &[]);
    says(&user, "publish a.c 3", 0, &[]);
    gets(&mut device, b"\x30\x06\x00\x03a/c3");

    soon_says(&user, "clients", 0, &["USER CLIENT BY FROM", "anonymous lamp mqtt 127.0.0.1"]);
    drop(device);
    soon_says(&user, "clients", 0, &["anonymous lamp away"]);
}

#[test]
fn a_scraper_sees_what_passes_a_link_and_when_it_is_down() {
    let house = User::new();
    let garden = User::new();
    let start = ["start", "--listen", "127.0.0.1:0", "-o", "ndjson"];
    let there = garden.launch("node", &start, &[("MACULA_GATEWAY_HTTP", "127.0.0.1:0")]);
    prints(&garden, "echo 'a long secret' | macula_ctl user add house", 0, &[]);
    let door = garden.json(&["status"])["doors"][0]["addr"].as_str().unwrap().to_owned();
    let link = format!("url = \"http://{door}\"\nuser = \"house\"\npassword_file = \"password\"");
    fs::write(house.home().join("links.toml"), format!("[garden]\n{link}\nsend = [\"home.#\"]\n")).unwrap();
    fs::write(house.home().join("password"), "a long secret").unwrap();
    let file = house.home().join("links.toml");
    let _here = house.launch("node", &start, &[("MACULA_GATEWAY_LINKS_FILE", file.to_str().unwrap())]);

    let shows = |name: &str, value: u32| {
        soon_says(
            &house,
            "metrics",
            0,
            &[&format!("macula_gateway_link_{name}{{link=\"garden\"}} {value} ")],
        );
    };
    shows("up", 1);
    says(&house, "publish home.light on", 0, &[]);
    shows("sent_total", 1);
    shows("received_total", 0);
    there.kill();
    shows("up", 0);
}
