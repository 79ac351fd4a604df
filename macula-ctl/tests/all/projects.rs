//! `cargo macula`, with a script in place of Cargo. `cargo xtask installed` compiles the generated projects.

#![cfg(target_os = "linux")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use macula_testkit::blocking::wait_until;
use serde_json::json;

use crate::support::{User, send_signal};
use crate::typed::prints;

/// The default project, which must compile without a warning. Its own test runs here too.
#[path = "../../template/src/main.rs"]
#[deny(deprecated, unused_imports, unused_must_use, unused_mut, unused_variables)]
#[expect(dead_code, reason = "its `main` is not this binary's")]
mod template;

const EXAMPLES: [&str; 6] = ["arcade", "chat_room", "event_log", "kv_store", "service_mesh", "whiteboard"];

fn checkout() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

#[track_caller]
fn cargo_macula(user: &User, args: &str, code: i32, words: &[&str]) -> String {
    prints(user, &format!("CARGO=$HOME/cargo cargo-macula macula {args}"), code, words)
}

/// Installs a fake Cargo that records its arguments and prints `text`.
fn cargo_prints(user: &User, text: &str) {
    user.script("cargo", &format!("#!/bin/sh\necho \"$@\" > \"$HOME/asked\"\ncat <<'END'\n{text}\nEND\n"));
}

/// Installs a fake Cargo that locates the `macula` crate in this checkout.
fn cargo_finds_macula(user: &User) {
    let package =
        |name: &str| json!({ "name": name, "manifest_path": checkout().join(name).join("Cargo.toml") });
    cargo_prints(user, &json!({ "packages": [package("macula-proto"), package("macula")] }).to_string());
}

/// Installs a fake Cargo that reports a library and these executables.
fn cargo_builds(user: &User, programs: &[&Path]) {
    let built = programs.iter().map(|program| format!("\n{}", json!({ "executable": program })));
    cargo_prints(user, &format!("{}{}", json!({ "executable": null }), built.collect::<String>()));
}

fn read(user: &User, file: &str) -> String {
    fs::read_to_string(user.home().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

#[test]
fn new_project_uses_the_checkouts_crates_and_lock_file() {
    let user = User::new();
    cargo_macula(&user, "new work/shop", 0, &["created work/shop"]);
    let manifest = read(&user, "work/shop/Cargo.toml");
    assert!(manifest.starts_with("[package]\nname = \"shop\"\n") && manifest.ends_with("[workspace]\n"));
    let paths: Vec<_> =
        manifest.split("path = \"").skip(1).map(|rest| rest.split('"').next().unwrap()).collect();
    assert!(paths.iter().all(|path| Path::new(path).join("Cargo.toml").is_file()), "{manifest}");
    for words in ["\nmacula = { path", "\nmacula-console = { path", "features = [\"testing\"]"] {
        assert!(manifest.contains(words), "{words}: {manifest}");
    }
    assert!(!manifest.contains("[patch"), "{manifest}");
    assert_eq!(
        read(&user, "work/shop/Cargo.lock"),
        fs::read_to_string(checkout().join("Cargo.lock")).unwrap()
    );
    assert_eq!(read(&user, "work/shop/src/main.rs"), include_str!("../../template/src/main.rs"));
    let readme = read(&user, "work/shop/README.md");
    assert!(readme.contains("shop") && !readme.contains("{{"), "{readme}");

    fs::write(user.home().join("work/shop/src/main.rs"), "mine").unwrap();
    cargo_macula(&user, "new work/shop", 1, &["work/shop: File exists"]);
    assert_eq!(read(&user, "work/shop/src/main.rs"), "mine");
    cargo_macula(&user, "new Shop", 1, &["`Shop` is not a valid project name"]);
}

#[test]
fn other_checkout_is_referenced_by_absolute_path() {
    let user = User::new();
    cargo_macula(&user, "new shop --source nowhere", 1, &["nowhere: No such file"]);
    cargo_macula(&user, "new shop --source .", 1, &["has no macula/Cargo.toml"]);
    assert!(!user.home().join("shop").exists());

    prints(&user, "mkdir -p 'a\"b/macula' && touch 'a\"b/macula/Cargo.toml'", 0, &[]);
    cargo_macula(&user, "new shop --source 'a\"b'", 0, &["created shop"]);
    let home = user.home().canonicalize().unwrap();
    let manifest = read(&user, "shop/Cargo.toml");
    let line = format!("\"{}/a\\\"b/macula\"", home.display());
    assert!(manifest.contains(&line), "{manifest}");
    assert!(!home.join("shop/Cargo.lock").exists(), "that checkout has no lock file");
}

#[test]
fn each_example_becomes_a_standalone_project() {
    let user = User::new();
    cargo_finds_macula(&user);
    for example in EXAMPLES {
        cargo_macula(&user, &format!("new my_{example} --template {example}"), 0, &["created"]);
        let main = read(&user, &format!("my_{example}/src/main.rs"));
        assert!(main.contains("fn main(") && !main.contains("#[path"), "{example}");
        let modules = main.lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
        modules.for_each(|module| assert_ne!(read(&user, &format!("my_{example}/src/{module}.rs")), ""));
        let readme = read(&user, &format!("my_{example}/README.md"));
        assert!(readme.contains("cargo run") && !readme.contains("--example") && !readme.contains("](../"));
        assert!(read(&user, &format!("my_{example}/Cargo.toml")).contains("\nclap = "));
    }
    let script = read(&user, "my_arcade/run.sh");
    assert!(script.contains("/debug/my_arcade") && !script.contains("--example"), "{script}");
    assert_ne!(fs::metadata(user.home().join("my_arcade/run.sh")).unwrap().permissions().mode() & 0o100, 0);
}

#[test]
fn missing_example_leaves_no_project_behind() {
    let user = User::new();
    let fails = |example: &str, words: &str| {
        cargo_macula(&user, &format!("new shop --template {example}"), 1, &[words]);
        assert!(!user.home().join("shop").exists(), "{words}");
    };
    fails("arcade", "cannot run cargo");
    cargo_prints(&user, "");
    fails("arcade", "cargo cannot find the crate `macula`");
    cargo_prints(&user, r#"{"packages": []}"#);
    fails("arcade", "cargo did not report the location of the crate `macula`");
    cargo_finds_macula(&user);
    fails("shared", "there is no example `shared`");
    fails("arkade", &format!("there is no example `arkade`, only {}", EXAMPLES.join(", ")));
    cargo_macula(&user, "new --help", 0, &[&EXAMPLES.join(", ")]);
}

#[test]
fn foreground_program_gets_arguments_and_returns_its_exit_code() {
    let user = User::new();
    cargo_macula(&user, "console", 1, &["cannot run cargo"]);
    let program = user.script("shop", "#!/bin/sh\necho \"got $*\"\nexit 7\n");
    cargo_builds(&user, &[&program]);
    cargo_macula(&user, "console -- --join there", 7, &["got --join there"]);
    assert!(!read(&user, "asked").contains("--release"));
    cargo_macula(&user, "console --release", 7, &["got"]);
    assert!(read(&user, "asked").starts_with("build ") && read(&user, "asked").contains("--release"));

    cargo_builds(&user, &[]);
    cargo_macula(&user, "console", 1, &["this project has no binary target"]);
    cargo_builds(&user, &[&program, &program]);
    cargo_macula(&user, "console", 1, &["several binary targets"]);
    cargo_builds(&user, &[&user.home().join("gone")]);
    cargo_macula(&user, "console", 1, &["cannot run the program"]);
    user.script("cargo", "#!/bin/sh\necho 'error: expected `;`' >&2\nexit 101\n");
    cargo_macula(&user, "console", 1, &["expected `;`", "cargo could not build the program"]);
}

#[test]
fn background_program_outlives_the_command_or_reports_its_exit() {
    let user = User::new();
    let program = user.script("shop", "#!/bin/sh\necho 'the port is taken' >&2\nexit 3\n");
    cargo_builds(&user, &[&program]);
    cargo_macula(&user, "start", 1, &["the program ended with exit status: 3", "the port is taken"]);

    user.script("shop", "#!/bin/sh\necho \"process $$ got $*\"\nexec timeout 120 tail -f /dev/null\n");
    let printed = cargo_macula(&user, "start -- --join there", 0, &["shop.log"]);
    let pid: u32 =
        printed.split_once("It runs as process ").unwrap().1.split(';').next().unwrap().parse().unwrap();
    wait_until("its output is in the file", || read(&user, "shop.log").ends_with("there\n"));
    send_signal("TERM", pid);
    assert_eq!(read(&user, "shop.log"), format!("the port is taken\nprocess {pid} got --join there\n"));
    assert!(!printed.contains("the port is taken"), "output of the previous run is shown: {printed}");
}
