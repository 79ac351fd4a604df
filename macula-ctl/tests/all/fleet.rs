//! Commands that reach sites through the mesh: `forward`, `sites run`, `sites export` and `logs`.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};

use serde_json::{Value, json};

use crate::support::{NodeProcess, User};

/// Starts the default node as the server of a closed mesh, and sites with these names and tags that allow changes.
fn fleet(user: &User, sites: &[(&str, &str)]) -> Vec<NodeProcess> {
    let mut nodes = vec![user.start("node", &[])];
    user.json(&["mesh", "create", "field"]);
    let ticket = user.ctl(&["invite", "--count", "9"]).stdout();
    for (name, tag) in sites {
        nodes.push(user.start(name, &["--join", ticket.trim(), "--tag", tag]));
        user.json(&["--node", name, "config", "set", "admin.remote", "change"]);
    }
    user.wait_for_members("node", nodes.len());
    nodes
}

#[test]
fn a_service_is_reached_through_a_port_or_a_pipe_once_the_site_allows_it() {
    let user = User::new();
    let _nodes = fleet(&user, &[("van", "zone=a")]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let service = format!("upper={}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let Ok(request) = std::io::read_to_string(&socket) else { continue };
            socket.write_all(request.to_uppercase().as_bytes()).unwrap();
        }
    });
    let set = |args: &[&str]| user.ctl(&[&["--site", "van", "config", "set"], args].concat()).code();
    assert_eq!(set(&["forward.services", &service]), 6);
    assert_eq!(set(&["forward.services", &service, "--save"]), 6);
    assert_eq!(set(&["forward.remote_additions", "true"]), 6);
    assert!(user.ctl(&["forward", "van", "upper"]).stderr().contains("does not offer `upper`"));
    user.json(&["--node", "van", "config", "set", "forward.remote_additions", "true"]);
    assert_eq!(set(&["forward.services", &service]), 0);

    let mut log = user.stream(&["--site", "van", "logs", "--follow", "--last", "0"], "following");
    assert_eq!(user.ctl_with(&["forward", "--stdio", "van", "upper"], b"piped").stdout(), "PIPED");
    while !log.line().contains("connected to a service") {}
    assert!(user.ctl(&["--site", "van", "logs"]).stdout().contains("connected to a service"));

    let mut forward = user.stream(&["forward", "van", "upper", "-o", "json"], "Ctrl-C");
    let address = forward.json()["listen"].as_str().unwrap().to_owned();
    let mut socket = TcpStream::connect(&address).unwrap();
    socket.write_all(b"port").and_then(|()| socket.shutdown(Shutdown::Write)).unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    assert_eq!(response, "PORT");

    user.json(&["--node", "van", "config", "set", "forward.remote_additions", "false"]);
    let mut open = TcpStream::connect(address).unwrap();
    open.write_all(b"unfinished").unwrap();
    user.wait_for(&["--node", "van", "events"], "the fourth connection", |events| {
        events.to_string().matches("service_connected").count() == 4
    });
    assert_eq!(set(&["forward.services", ""]), 0);
    assert_eq!(open.read_exact(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    #[cfg(unix)]
    {
        forward.signal("INT");
        assert!(forward.end().1.contains("ended early: the site does not offer `upper`"));
    }
    user.json(&["--node", "van", "config", "set", "admin.remote", "off"]);
    assert_eq!(log.end().0, Some(6));
}

#[test]
fn a_command_runs_on_the_selected_sites_and_a_batch_stops_at_a_failure() {
    let user = User::new();
    let nodes = fleet(&user, &[("a", "zone=north"), ("b", "zone=north"), ("c", "zone={{ x }}")]);
    user.json(&["--node", "b", "stop"]);
    user.wait_for(&["sites", "--state", "left"], "b has left", |sites| sites[0]["name"] == "b");
    let run = |options: &[&str]| {
        let outcome =
            user.ctl(&[&["-o", "json", "sites", "run"], options, &["config", "get", "node.name"]].concat());
        let rows: Vec<Value> = serde_json::from_str(&outcome.stdout()).unwrap();
        assert!(
            rows.iter().all(|row| row["result"] != "ok" || row["output"]["value"] == row["name"]),
            "{rows:?}"
        );
        (outcome.code(), Value::from_iter(rows.iter().map(|row| row["result"].clone())))
    };
    assert_eq!(run(&["--state", "alive"]), (0, json!(["ok", "ok"])));
    assert_eq!(run(&["--tag", "zone=north"]), (1, json!(["ok", "failed"])));
    assert_eq!(run(&["--batch", "1"]), (1, json!(["ok", "failed", "skipped"])));
    for mistake in [&["sites", "run", "stop"][..], &["sites", "--tag", "zone=north", "run", "status"]] {
        assert_eq!(user.ctl(mistake).code(), 2, "{mistake:?}");
    }
    assert!(user.json(&["sites", "--name", "a"])[0]["disk_free_bytes"].as_u64().unwrap() > 0);

    let ssh = user.ctl(&["sites", "export", "ssh", "--name", "a"]).stdout();
    assert!(
        ssh.starts_with("Host a.macula\n") && ssh.ends_with(&format!("--stdio {} ssh\n", nodes[1].id())),
        "{ssh}"
    );
    let inventory = user.json(&["sites", "export", "ansible"]);
    assert_eq!(inventory["tag_zone_north"]["hosts"], json!({ "a.macula": null, "b.macula": null }));
    assert!(!inventory.to_string().contains("{{"));
}

#[cfg(unix)]
#[test]
fn a_restart_follows_a_symbolic_link_that_has_moved() {
    let user = User::native();
    let link = user.home().join("current");
    std::os::unix::fs::symlink(user.program(), &link).unwrap();
    let start = format!("exec {} start --listen 127.0.0.1:0 -o json", link.display());
    let _node = user.launched("node", user.shell(&start));
    let next =
        user.script("next", &format!("#!/bin/sh\nexec {} \"$@\" --tag release=next\n", user.program()));
    std::fs::remove_file(&link).and_then(|()| std::os::unix::fs::symlink(next, &link)).unwrap();
    user.json(&["restart"]);
    assert_eq!(user.json(&["config", "get", "node.tags"])["value"], json!(["release=next"]));
}
