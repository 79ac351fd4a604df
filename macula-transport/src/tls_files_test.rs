use std::fs;

use super::*;

fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/credential/samples").join(name)
}

/// Concatenates sample files. Each gets a byte order mark, and its final line ending is removed.
fn joined(directory: &Path, names: &[&str]) -> PathBuf {
    let text = |name: &&str| format!("\u{feff}{}", fs::read_to_string(sample(name)).unwrap().trim_end());
    let path = directory.join(names.join("+"));
    fs::write(&path, names.iter().map(text).collect::<String>()).unwrap();
    path
}

#[test]
fn all_usual_key_types_are_read() {
    for name in ["server.key", "server-traditional.key", "ec.key", "ec-traditional.key", "ed25519.key"] {
        private_key(&sample(name)).unwrap();
    }
}

#[test]
fn a_chain_in_any_order_is_served_leaf_first() {
    let directory = tempfile::tempdir().unwrap();
    let [leaf, middle, root] = ["server.pem", "server-intermediate.pem", "server-root.pem"];
    let expected = [leaf, middle, root].map(|name| certificates(&sample(name)).unwrap().remove(0));
    for order in [[leaf, middle, root], [root, middle, leaf], [leaf, root, middle], [middle, leaf, root]] {
        let chain = joined(directory.path(), &order);
        assert_eq!(certified_key(&chain, &sample("server.key")).unwrap().cert, expected, "{order:?}");
    }
    let both = joined(directory.path(), &["server.key", leaf]);
    assert_eq!(certified_key(&both, &both).unwrap().cert, expected[..1]);
}

#[test]
fn intermediates_exclude_roots_duplicates_and_other_authorities() {
    let [leaf, middle, root, other] =
        ["server.pem", "server-intermediate.pem", "server-root.pem", "authority.pem"]
            .map(|name| certificates(&sample(name)).unwrap().remove(0));
    let candidates = [root, other, middle.clone(), leaf.clone(), middle.clone()];
    assert!(intermediates(&middle, &candidates).is_empty());
    assert_eq!(intermediates(&leaf, &candidates), [middle]);
}

#[test]
fn an_error_names_the_file_at_fault_and_the_cause() {
    for (chain, key, blamed, cause) in [
        ("server.pem", "encrypted.key", "encrypted.key", "is encrypted"),
        ("server.pem", "encrypted-traditional.key", "encrypted-traditional.key", "is encrypted"),
        ("server.pem", "rsa.key", "rsa.key", "2048 to 8192 bits"),
        ("server.pem", "openssh.key", "openssh.key", "for OpenSSH"),
        ("server.pem", "ec.key", "ec.key", "does not match any certificate in"),
        ("ec-explicit.pem", "ec-explicit.key", "ec-explicit.pem", "explicit curve parameters"),
        ("ec-compressed.pem", "ec-compressed.key", "ec-compressed.pem", "a compressed point"),
        ("ec-compressed.pem", "server.key", "server.key", "does not match any certificate in"),
        ("server.pem", "server.pem", "server.pem", "expected a private key"),
        ("server.pem", "missing.key", "missing.key", "(os error 2)"),
        ("server.key", "server.pem", "server.key", "swapped"),
        ("request.csr", "server.key", "request.csr", "a certificate request"),
        ("bundle.p12", "bundle.p12", "bundle.p12", "PKCS#12"),
        ("version-1.pem", "ed25519.key", "version-1.pem", "version 1"),
    ] {
        let error = certified_key(&sample(chain), &sample(key)).unwrap_err();
        assert!(error.path == sample(blamed) && error.cause.contains(cause), "{chain}, {key}: {error}");
    }
    let directory = tempfile::tempdir().unwrap();
    let chain = joined(directory.path(), &["server.pem", "server-intermediate.pem"]);
    let error = certified_key(&chain, &sample("ec.key")).map(drop).unwrap_err();
    assert!(error.cause.contains("does not match"), "{error}");
    let error = certified_key(&chain, &sample("ec-traditional.key")).map(drop).unwrap_err();
    assert!(error.cause.contains("that of the CA `Intermediate`"), "{error}");
}

#[test]
fn nothing_in_a_bundle_of_authorities_is_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let bundle = joined(directory.path(), &["authority.pem", "server-root.pem"]);
    assert_eq!(authorities(&bundle).unwrap().len(), 2);
    let bundle = joined(directory.path(), &["authority.pem", "list.pem"]);
    assert!(authorities(&bundle).unwrap_err().cause.contains("revocation list"));
}
