//! Test vectors for directory keys.

use macula_proto::Key;

use super::{Vector, check_file};

#[test]
fn keys_of_the_directory() {
    let vector = |name, note, kind: &'static str, realm: &'static str, of: &'static str| {
        let key = move || Key::derive(kind, &realm.parse().unwrap(), of);
        Vector::new(name, note, key().as_bytes().to_vec(), move |bytes| {
            assert_eq!(key(), bytes.try_into().unwrap());
        })
    };
    check_file(
        "keys.txt",
        &[
            vector("topic", "(\"topic\", \"default\", \"home.kitchen\")", "topic", "default", "home.kitchen"),
            vector(
                "topic-in-realm",
                "(\"topic\", \"acme.eu-1\", \"home.kitchen\")",
                "topic",
                "acme.eu-1",
                "home.kitchen",
            ),
            vector(
                "topic-prefix",
                "(\"topic-prefix\", \"default\", \"home\")",
                "topic-prefix",
                "default",
                "home",
            ),
            vector("topic-root", "(\"topic-prefix\", \"default\", \"\")", "topic-prefix", "default", ""),
            vector(
                "procedure",
                "(\"procedure\", \"default\", \"math.add\")",
                "procedure",
                "default",
                "math.add",
            ),
        ],
    );
}
