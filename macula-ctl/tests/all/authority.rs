//! The authority of a closed mesh in its operator's hands: tickets, backups, passphrases, and its replacement.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use crate::support::{NodeProcess, User};
use crate::typed::{Dialogue, prints, says, soon_says};

const KEY_FILE: &str = ".local/state/macula/node/mesh/authority.key";

/// The first node of the closed mesh `home`.
fn first(user: &User) -> NodeProcess {
    says(user, "mesh create home", 0, &["is the first member of `home`"]);
    user.start("node", &[])
}

/// Another member, `b`.
fn second(user: &User) -> NodeProcess {
    let ticket = user.json(&["invite", "--role", "sensor"]);
    let b = user.start("b", &["--join", ticket["ticket"].as_str().unwrap()]);
    ["node", "b"].iter().for_each(|name| user.wait_for_members(name, 2));
    b
}

fn is_encrypted(user: &User, file: &str) -> bool {
    let text = fs::read_to_string(user.home().join(file)).unwrap();
    assert_ne!(text.contains("BEGIN ENCRYPTED PRIVATE KEY"), text.contains("BEGIN PRIVATE KEY"), "{file}");
    text.contains("BEGIN ENCRYPTED PRIVATE KEY")
}

#[test]
fn a_mesh_without_an_authority_says_how_to_get_one() {
    let user = User::new();
    let _node = user.start("node", &[]);
    says(&user, "mesh show", 0, &["open: any node", "mesh create NAME"]);
    says(&user, "cert show", 4, &["no authority has certified this node", "mesh create NAME"]);
    for args in ["invite", "cert renew", "cert export", "mesh open", "mesh rekey"] {
        says(&user, args, 2, &["no mesh that has an authority", "mesh create NAME"]);
    }
    says(&user, "mesh create 'a b'", 2, &["`a b` is no name for a mesh"]);
    says(&user, "mesh create home", 0, &["mesh `home` is closed"]);
    says(&user, "mesh create again", 9, &["in mesh `home` already"]);
}

#[test]
fn a_mesh_is_made_for_a_node_that_does_not_run_where_its_options_say() {
    let user = User::new();
    let file = user.home().join("far.toml");
    fs::write(&file, "[node]\nname = \"far\"\n").unwrap();
    says(&user, "mesh create works --config far.toml --realm 'A B'", 2, &["--realm:", "be.cortexiq"]);
    says(&user, "mesh create works --config far.toml --data-dir $HOME/kept", 0, &["start --name far"]);
    let directory = user.home().join("kept");
    let _far = user.start("far", &["--data-dir", directory.to_str().unwrap()]);
    says(&user, "--node far mesh show", 0, &["mesh works access closed", "this node alone"]);
}

#[test]
fn an_operator_sees_who_has_used_a_ticket_and_opens_the_mesh_again() {
    let user = User::new();
    let node = first(&user);
    let b = second(&user);
    let holder = &node.id()[..10];
    let member = &b.id()[..10];
    soon_says(&user, "invite list", 0, &[&format!("1 of 1 sensor default {member} b")]);
    says(&user, "invite withdraw 0000", 4, &["no ticket", "invite list"]);
    says(&user, "--node b cert show", 0, &["issued by home", "realms default roles sensor"]);
    soon_says(&user, "--node b cert renew", 0, &["issued by home", "roles sensor"]);
    soon_says(
        &user,
        "--node b invite",
        9,
        &[&format!("does not hold the authority's key: do it at {holder}")],
    );
    soon_says(&user, "--node b mesh show", 0, &["access closed", &format!("key held by {holder} node")]);
    says(&user, "cert revoke node", 2, &["cannot revoke itself"]);
    says(&user, "cert revoke b --undo", 4, &["is not revoked"]);
    says(&user, "mesh rekey", 0, &["all members get new keys"]);

    says(&user, "mesh open", 0, &["the mesh is open"]);
    soon_says(&user, "--node b mesh show", 0, &["access open"]);
    let stranger = user.start("c", &["--join", &b.addr()]);
    soon_says(&user, "mesh show", 0, &[&format!("no certificate {} c", &stranger.id()[..10])]);
    soon_says(&user, "members", 0, &["alive, no certificate"]);
    soon_says(&user, "status", 0, &["mesh `home`, open", "1 node without a certificate"]);
    says(&user, "mesh close --force", 0, &["the mesh is closed"]);
    user.wait_for_members("node", 2);
}

#[test]
fn a_backup_under_a_passphrase_makes_another_node_a_holder_of_the_key() {
    let user = User::new();
    let node = first(&user);
    let b = second(&user);
    prints(&user, "echo 'correct horse' > right && echo battery > wrong && touch empty", 0, &[]);
    let public = says(&user, "cert export", 0, &["BEGIN CERTIFICATE"]);
    assert!(!public.contains("PRIVATE KEY"), "{public}");
    says(&user, "cert export --key backup --passphrase-file empty", 2, &["the passphrase is empty"]);
    says(&user, "cert export --key backup --passphrase-file none", 1, &["none: No such file"]);
    says(
        &user,
        "cert export --key backup --passphrase-file right",
        0,
        &["certificate and key are in backup"],
    );
    says(&user, "cert export --key backup", 1, &["backup: File exists"]);
    assert!(is_encrypted(&user, "backup"));
    assert_eq!(fs::metadata(user.home().join("backup")).unwrap().permissions().mode() & 0o777, 0o600);

    says(&user, "--node b mesh import backup --passphrase-file wrong", 2, &["the passphrase is wrong"]);
    says(&user, "--node b mesh import backup --passphrase-file - < right", 0, &["certifies others"]);
    soon_says(&user, "mesh show", 0, &[&format!("key held by this node {} b", &b.id()[..10])]);
    node.kill();
    let ticket = user.json(&["--node", "b", "invite"]);
    let _c = user.start("c", &["--join", ticket["ticket"].as_str().unwrap()]);
    says(&user, "--node c cert show", 0, &["issued by home"]);
}

#[test]
fn a_lost_machine_is_replaced_from_a_backup_before_its_node_starts() {
    let user = User::new();
    let other = User::new();
    let _node = first(&user);
    says(&user, "cert export --key backup", 0, &[]);
    let import = format!("mesh import - < {}", user.home().join("backup").display());
    says(&other, &import, 0, &["which does not run, holds the authority's key", "macula_ctl start"]);
    let _restored = other.start("node", &[]);
    let before = user.json(&["mesh", "show"]);
    let after = other.json(&["mesh", "show"]);
    assert!(after["holds_key"] == true && after["fingerprint"] == before["fingerprint"], "{after:#}");
}

#[test]
fn a_key_under_a_passphrase_certifies_nobody_after_a_restart_until_it_is_unlocked() {
    let user = User::new();
    let node = first(&user);
    prints(&user, "echo 'correct horse' > right && echo battery > wrong && touch empty", 0, &[]);
    says(&user, "cert passphrase --passphrase-file right", 0, &["is under the passphrase"]);
    assert!(is_encrypted(&user, KEY_FILE));
    node.kill();
    let start_with = |file: &str| {
        let file = user.home().join(file);
        let args = ["start", "--listen", "127.0.0.1:0", "-o", "ndjson"];
        user.launch("node", &args, &[("MACULA_SECURITY_PASSPHRASE_FILE", file.to_str().unwrap())])
    };

    let node = start_with("empty");
    user.wait_for_log("node", "its first line should be a passphrase, and is empty");
    says(&user, "mesh show", 0, &["this node, once it is told the passphrase"]);
    says(&user, "cert unlock --passphrase-file wrong", 2, &["the passphrase is wrong"]);
    says(&user, "invite", 9, &["is locked", "cert unlock"]);
    for _ in 0..2 {
        says(&user, "cert unlock --passphrase-file right", 0, &["certifies others again"]);
    }
    says(&user, "invite", 0, &["macula1"]);
    node.kill();

    let _node = start_with("right");
    says(&user, "invite", 0, &["macula1"]);
    says(&user, "cert passphrase --remove", 0, &["without a passphrase"]);
    assert!(!is_encrypted(&user, KEY_FILE));
}

#[test]
fn a_new_passphrase_is_typed_twice_and_never_shown() {
    const ASKED: &str = "Passphrase for the backup: ";
    const AGAIN: &str = "The same again: ";
    let user = User::new();
    let _node = first(&user);
    let export = || Dialogue::begin(&user, "cert export --key backup --passphrase");
    export().answer(ASKED, "one\r").answer(AGAIN, "another\r").ends(2, "the two differ");
    export().answer(ASKED, "one\x03").ends(130, "nothing has changed");
    let without_terminal = "setsid --wait macula_ctl cert export --key backup --passphrase";
    prints(&user, without_terminal, 2, &["there is no terminal", "--passphrase-file"]);
    assert!(!user.home().join("backup").exists());

    let screen = export().answer(ASKED, "horsx\x7fe\r").answer(AGAIN, "horse\r").ends(0, "are in backup");
    assert!(!screen.contains("hors"), "{screen}");
    let import = Dialogue::begin(&user, "mesh import backup --data-dir restored");
    import.answer("Passphrase of the authority's key: ", "horse\r").ends(0, "holds the authority's key");
}

#[test]
fn members_follow_an_authority_that_is_replaced() {
    let user = User::new();
    let _node = first(&user);
    let _b = second(&user);
    let authority = |node: &str| user.json(&["--node", node, "mesh", "show"])["fingerprint"].clone();
    let original = authority("node");
    says(&user, "cert rotate", 0, &["believed for 30 more days"]);
    let next = authority("node");
    assert_ne!(next, original);
    says(&user, "cert rotate", 9, &["less than 30 days ago", "--at-once"]);
    user.until("the member knows it", || authority("b") == next);
    user.wait_for_members("b", 2);
}

#[test]
fn an_authority_whose_key_got_out_is_replaced_at_once() {
    let user = User::new();
    let _node = first(&user);
    let before = user.json(&["mesh", "show"]);
    says(&user, "cert rotate --at-once", 0, &["believes the former one no more", "alone holds the new key"]);
    let after = user.json(&["mesh", "show"]);
    assert!(after["fingerprint"] != before["fingerprint"] && after["former_believed"] != true, "{after:#}");
    let _b = second(&user);
}

#[test]
fn whoever_revokes_a_holder_of_the_key_is_told_that_this_is_not_enough() {
    let user = User::new();
    let _node = first(&user);
    let ticket = user.json(&["invite", "--authority"]);
    let b = user.start("b", &["--join", ticket["ticket"].as_str().unwrap()]);
    let member = &b.id()[..10];
    soon_says(&user, "mesh show", 0, &[&format!("key held by this node {member} b")]);
    says(&user, "cert revoke b", 0, &["is shut out", "could let itself back in", "cert rotate --at-once"]);
    soon_says(&user, "mesh show", 0, &["this node alone", &format!("revoked {member}")]);
}

#[test]
fn keys_and_tickets_that_do_not_fit_a_node() {
    let user = User::new();
    let _nodes = ["node", "b", "c"].map(|name| user.start(name, &[]));
    says(
        &user,
        "mesh create home --realm two",
        2,
        &["in realm `default`, and its certificate would not name it"],
    );
    says(&user, "mesh create home --realm default --realm two", 0, &[]);
    says(&user, "cert export --key backup", 0, &[]);
    says(&user, "--node b mesh create works", 0, &[]);
    says(
        &user,
        "--node b mesh import backup",
        9,
        &["that is for mesh `home`, and this node is in mesh `works`"],
    );
    let join = "--node c join $(macula_ctl invite --realm two)";
    says(&user, join, 0, &["this node is in mesh `home`", "Restart it to be in two"]);
    says(&user, "--node later mesh create shop", 0, &["node `later`, which does not run"]);
}
