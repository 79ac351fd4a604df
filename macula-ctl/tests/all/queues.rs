//! Captured logs and consumers between real processes.

#![cfg(target_os = "linux")]

use crate::support::{ProcessMesh, User};

fn publish(user: &User, text: &str) {
    user.json(&["--node", "b", "publish", "orders.web", text, "--ack"]);
}

#[test]
fn orders_survive_a_crash_of_the_capturing_node_and_reach_a_program() {
    let mut mesh = ProcessMesh::new(&[]);
    mesh.start("a", None);
    let addr = mesh.node("a").addr();
    mesh.user.json(&["--node", "a", "log", "capture", "orders", "orders.#"]);
    mesh.start("b", Some(addr.clone()));
    mesh.user.wait_for(&["--node", "b", "outbox"], "the capture", |outbox| outbox["backlogs"][0].is_object());
    publish(&mesh.user, "chair");
    mesh.take("a").kill();
    publish(&mesh.user, "broken");
    mesh.start_at("a", &addr, None);
    publish(&mesh.user, "table");

    let user = &mesh.user;
    user.wait_for(&["--node", "a", "log", "captures"], "3 messages", |captures| captures[0]["stored"] == 3);
    let entries = user.json(&["--node", "a", "log", "read", "orders"]);
    assert_eq!(entries[2]["payload"], "table", "{entries}");
    assert_eq!(entries[2]["message"]["publisher"], mesh.node("b").id(), "{entries}");

    let script = r#"read -r item; [ "$item" != broken ] && echo "$MACULA_OFFSET $MACULA_TOPIC $item""#;
    let consume = ["--node", "a", "log", "consume", "orders", "--as", "shipping", "--attempts", "1"];
    let worker =
        user.ctl(&[&consume[..], &["--count", "3", "--exec", "sh", "--", "-c", script][..]].concat());
    assert_eq!(worker.code(), 0, "{worker:?}");
    assert_eq!(worker.stdout(), "0 orders.web chair\n2 orders.web table\n");
    assert!(worker.stderr().contains("entry 1, attempt 1"), "{worker:?}");

    // The next worker starts where this one stopped.
    publish(user, "lamp");
    let worker = user.ctl(&[&consume[..], &["--count", "1"][..]].concat());
    assert_eq!(worker.stdout(), "3  orders.web  lamp\n", "{worker:?}");
    let consumers = user.json(&["--node", "a", "log", "consumers"]);
    assert!(consumers[0]["position"] == 4 && consumers[0]["dead_letters"] == 1, "{consumers}");
    assert_eq!(user.json(&["--node", "a", "log", "read", "orders.shipping.dead"])[0]["payload"], "broken");
}
