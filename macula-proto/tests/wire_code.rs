//! Checks that the checked-in wire code matches the `.proto` files. `cargo xtask wire` regenerates it through
//! this test, so the protobuf compiler is only a dev-dependency and users of the library never build it.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs};

use prost_types::field_descriptor_proto::Label;
use prost_types::{FieldDescriptorProto, FileDescriptorSet};

const FILES: [&str; 13] = [
    "proto/common.proto",
    "proto/transport.proto",
    "proto/membership.proto",
    "proto/dht.proto",
    "proto/pubsub.proto",
    "proto/rpc.proto",
    "proto/trace.proto",
    "proto/platform.proto",
    "proto/raft.proto",
    "proto/group.proto",
    "proto/mesh.proto",
    "proto/path.proto",
    "proto/durable.proto",
];

const HEADER: &str = "// @generated from the files in `macula-proto/proto` by `cargo xtask wire`.\n";

#[test]
fn generated_code_matches_the_proto_files() {
    let descriptors = protox::compile(FILES, ["proto"]).expect("the protocol files compile");
    let messages = messages(&descriptors).expect("writing to a string cannot fail");
    let code = wire_code(descriptors).expect("code can be generated");
    for (path, generated) in [("src/wire/macula.v1.rs", code), ("tests/schema/messages.rs", messages)] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
        let generated = format!("{HEADER}{generated}");
        if env::var_os("MACULA_WRITE_WIRE").is_some() {
            fs::write(&path, generated).expect("the file can be written");
            continue;
        }
        let found = fs::read_to_string(&path).expect("the file is checked in");
        assert!(found == generated, "{} is outdated: run `cargo xtask wire`", path.display());
    }
}

fn wire_code(descriptors: FileDescriptorSet) -> Result<String, Box<dyn Error>> {
    let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join("wire");
    fs::create_dir_all(&out)?;
    prost_build::Config::new().bytes(["."]).out_dir(&out).compile_fds(descriptors)?;
    Ok(fs::read_to_string(out.join("macula.v1.rs"))?)
}

/// Generates a macro that passes all messages and their fields to a callback macro, in the form `Hello { (1,
/// "signed", false, "TYPE_MESSAGE", "Signed"), … }`. `schema` includes it, so the tests cover every message.
fn messages(descriptors: &FileDescriptorSet) -> Result<String, Box<dyn Error>> {
    let mut out =
        String::from("macro_rules! with_all_messages {\n    ($callback:ident) => {\n        $callback! {\n");
    for message in descriptors.file.iter().flat_map(|file| &file.message_type) {
        let fields: Vec<String> = message.field.iter().map(field).collect();
        writeln!(out, "            {} {{ {} }}", message.name(), fields.join(", "))?;
    }
    out.push_str("        }\n    };\n}\n");
    Ok(out)
}

fn field(field: &FieldDescriptorProto) -> String {
    let repeated = field.label() == Label::Repeated;
    let nested = field.type_name().rsplit('.').next().unwrap_or_default();
    format!(
        "({}, {:?}, {repeated}, {:?}, {nested:?})",
        field.number(),
        field.name(),
        field.r#type().as_str_name()
    )
}
