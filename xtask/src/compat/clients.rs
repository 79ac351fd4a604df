//! Runs the tests of a release's JavaScript and Python clients against the current gateway.
//!
//! They run twice. With the released libraries, they show that the protocol is compatible. With the current
//! libraries in their place, they show that the libraries' API is.

use std::path::Path;
use std::process::Command;

use crate::command::{git, output, watch};
use crate::{clients, web};

/// Paths of the library sources, excluding their tests.
const LIBRARIES: [&str; 2] = ["clients/js/macula.js", "clients/python/macula"];

const SCHEMA: &str = "docs/schema.graphql";

/// A test of the releases before `b024921c`. Since that release, a publisher waits only for a member of a queue group,
/// and its successor test checks that.
const SUPERSEDED: &str = "tests/test_client.py::test_a_publisher_waits_until_its_message_is_handled";

pub(super) fn run(root: &Path, released: &Path, binary: &Path) -> Result<(), String> {
    web::need(&clients::missing())?;
    let restore = || {
        output(git(released, &[&["checkout", "--quiet", "--", "docs"][..], &LIBRARIES].concat()))?;
        output(git(released, &[&["clean", "--quiet", "-dfx", "--"][..], &LIBRARIES].concat()))
    };
    restore()?;
    if released.join(SCHEMA).exists() {
        upgrade_schema(root, released)?;
    }
    println!("clients: released libraries");
    test(released, binary)?;

    for library in LIBRARIES {
        let destination = released.join(library);
        let mut copy = Command::new("cp");
        copy.arg("-R").arg(root.join(library)).args(destination.parent());
        output(copy)?;
    }
    println!("clients: current libraries");
    let outcome = test(released, binary);
    restore()?;
    outcome
}

/// Checks that the GraphQL schema has no breaking changes. Then replaces the release's copy, which its tests expect to
/// equal the gateway's.
fn upgrade_schema(root: &Path, released: &Path) -> Result<(), String> {
    let js = root.join("clients/js");
    web::install(&js)?;
    let earlier = released.join(SCHEMA);
    let current = root.join(SCHEMA);
    let mut compare = Command::new("node");
    compare.arg("test/graphql/compatible.js").args([&earlier, &current]).current_dir(js);
    watch(compare, |_| ())?;
    std::fs::copy(current, &earlier).map(drop).map_err(|cause| format!("{}: {cause}", earlier.display()))
}

fn test(sources: &Path, binary: &Path) -> Result<(), String> {
    let js = sources.join("clients/js");
    web::install(&js)?;
    watch(web::tests(&js, binary, None), |_| ())?;

    let python = sources.join("clients/python");
    let tools = clients::python(&sources.join("target"), &python)?;
    let mut pytest = Command::new(tools.join("pytest"));
    pytest.args(["--quiet", "--deselect", SUPERSEDED]).current_dir(python).env("MACULA_CTL", binary);
    watch(pytest, |_| ())
}
