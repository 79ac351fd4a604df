use super::*;

#[test]
fn names_addresses_and_paths_are_told_apart_and_checked() {
    assert_eq!(NodeSelector::read("edge-7").unwrap(), NodeSelector::Name("edge-7".into()));
    assert_eq!(NodeSelector::read("127.0.0.1:4000").unwrap(), NodeSelector::Address("127.0.0.1:4000".into()));
    assert_eq!(NodeSelector::read("./n.sock").unwrap(), NodeSelector::Socket("./n.sock".into()));
    assert_eq!(NodeSelector::read("\"edge-7\" \r").unwrap(), NodeSelector::Name("edge-7".into()));
    for wrong in ["", "..", "two words", "host:port", "a\u{1b}b"] {
        assert_eq!(NodeSelector::read(wrong).unwrap_err().exit_code(), 2, "{wrong:?}");
    }
}

#[test]
fn saved_path_must_be_a_socket() {
    for path in ["../../etc", "/"] {
        assert_eq!(socket_path(Path::new(path)).unwrap_err().exit_code(), 2, "{path}");
    }
}
