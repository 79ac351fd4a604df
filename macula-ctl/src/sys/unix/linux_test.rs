use super::*;

#[test]
fn nodes_are_recognised_among_all_sockets() {
    let line =
        |flags: &str, path: &str| format!("0000000000000000: 00000002 00000000 {flags} 0001 01 314 {path}");
    let found =
        |path: &str| socket_of_node(&line(LISTENING_FLAGS, path)).map(|path| path.display().to_string());
    assert_eq!(found("/run/user/7/macula/edge.sock").unwrap(), "/run/user/7/macula/edge.sock");
    assert_eq!(found("/a b/macula/run/e.7.sock").unwrap(), "/a b/macula/run/e.7.sock");
    assert_eq!(found("/run/user/7/macula/e.7.812.tmp").unwrap(), "/run/user/7/macula/e.7.sock");
    for other in ["/run/dbus/system_bus_socket", "/run/macula/x", "@/x", ""] {
        assert_eq!(found(other), None, "{other}");
    }
    assert_eq!(socket_of_node(&line("00000000", "/run/user/7/macula/edge.sock")), None);
}

#[test]
fn users_have_names() {
    let users = "root:x:0:0:root:/root:/bin/sh\nada:x:1000:1000::/ada:/bin/sh\n";
    assert_eq!(name_of(users, 1000), Some("ada"));
    assert_eq!(name_of(users, 7), None);
}

#[test]
fn states_and_limits_are_read() {
    assert!(is_stopped("7 (a) b) T 1 7"));
    assert!(!is_stopped("7 (T) S 1 7"));
    assert!(!is_stopped(""));
    assert!(runs_in(7, "9 (a) b) S 1 7 7"));
    assert!(!runs_in(7, "9 (a) Z 1 7 7") && !runs_in(7, "9 (a) S 7 8 7"));
    let limits = "Limit   Soft   Hard   Units\nMax open files            48                   1024   files\n";
    assert_eq!(open_files_max(limits), Some(48));
    assert_eq!(open_files_max("Max open files   unlimited   unlimited   files"), None);
    assert!(!is_process_stopped(std::process::id()));
    assert_eq!(reached_open_files_max(std::process::id()), None);
}

#[test]
fn ignored_signals_are_read_from_the_status() {
    assert_eq!(ignored("Name:\tx\nSigIgn:\t0000000000001001\nSigCgt:\t0000000000000002\n"), 0x1001);
    assert_eq!(ignored(""), 0);
}

#[test]
fn this_process_is_described() {
    let facts = facts(std::process::id());
    for name in ["kernel", "load", "open_files", "open_files_max"] {
        assert!(!matches!(&facts[name], Value::Null), "{name}: {facts:#}");
    }
    assert!(facts["memory"]["MemTotal"].as_str().is_some_and(|size| size.ends_with("kB")), "{facts:#}");
    assert!(facts["process"]["VmRSS"].is_string(), "{facts:#}");
}
