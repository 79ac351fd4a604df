//! `cargo xtask installed`: builds and runs downstream projects outside of this workspace.
//!
//! ```text
//!  from git        the last commit, with the manifest settings from docs/reference/library.md
//!  from packages   the packaged crates: the library without default features, and the executables
//!  new projects    the default template of `cargo macula new`, and each example
//! ```
//!
//! The first two run the first program in docs/reference/library.md. The first also measures the memory of a node that
//! has bootstrapped a Raft group.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{cargo, output, target, watch};
use crate::dist;

const PAGE: &str = "docs/reference/library.md";

/// Prefix of the path dependencies on this repository in [`PAGE`].
const HERE: &str = "path = \"../macula/";

/// A program that bootstraps a Raft group and prints its anonymous resident memory in kB.
const FOUNDER: &str = r#"
#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    node.log("orders")?.append("one chair").await?;
    let status = std::fs::read_to_string("/proc/self/status")?;
    let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    println!("{}", memory.ok_or("RssAnon is missing")?.trim());
    node.shutdown().await;
    Ok(())
}
"#;

/// Memory limit for [`FOUNDER`]. With its feature `runtime-stats`, openraft's histograms alone would take 27,000 kB.
const FOUNDER_KB_MAX: u32 = 24_000;

/// Builds and runs the projects in a temporary directory, where the workspace's cargo settings do not apply.
pub(crate) fn run(root: &Path) -> Result<(), String> {
    let root = &root.canonicalize().map_err(|cause| format!("{}: {cause}", root.display()))?;
    let folder = std::env::temp_dir().join(format!("macula-installed-{}", std::process::id()));
    let outcome = from_git(root, &folder)
        .and_then(|()| from_packages(root, &folder))
        .and_then(|()| new_project(root, &folder))
        .and_then(|()| examples(root, &folder));
    let removed = fs::remove_dir_all(&folder).map_err(|cause| format!("{}: {cause}", folder.display()));
    outcome.and(removed)
}

fn from_git(root: &Path, folder: &Path) -> Result<(), String> {
    let page = read(&root.join(PAGE))?;
    let source = format!("git = \"file://{}\"", root.display());
    let settings = blocks(&page, "toml").concat();
    let program = folder.join("from-git");
    write(&program.join("src/bin/founder.rs"), FOUNDER)?;
    write_program(root, &program, &page, &replace_paths(&settings, |_| source.clone()))?;
    greet(root, &program)?;
    let memory = output(outside(root, &program, &["run", "--quiet", "--bin", "founder"]))?;
    let kb = memory.split(' ').next().and_then(|kb| kb.parse::<u32>().ok());
    println!("memory of a node with a Raft group: {}", memory.trim());
    match kb {
        Some(kb) if kb <= FOUNDER_KB_MAX => Ok(()),
        _ => Err(format!("the node uses more than {FOUNDER_KB_MAX} kB")),
    }
}

fn from_packages(root: &Path, folder: &Path) -> Result<(), String> {
    let version = env!("CARGO_PKG_VERSION");
    let unpacked = |name: &str| folder.join(format!("{name}-{version}"));
    // The packaged crates depend on each other through the registry, which lacks this version until it is
    // released.
    let mut patches = "\n[patch.crates-io]\n".to_owned();
    for (name, file) in dist::crates(root)? {
        let mut unpack = Command::new("tar");
        unpack.arg("-xzf").arg(file).arg("-C").arg(folder);
        output(unpack)?;
        patches += &format!("{name} = {{ path = \"{}\" }}\n", unpacked(&name).display());
    }
    let settings = format!(
        "[dependencies]\nmacula = {{ version = \"{version}\", default-features = false }}\n\
         tokio = {{ version = \"1\", features = [\"full\"] }}\n{patches}"
    );
    let program = folder.join("from-packages");
    write_program(root, &program, &read(&root.join(PAGE))?, &settings)?;
    greet(root, &program)?;
    let commands = unpacked("macula-ctl");
    write(&commands.join(".cargo/config.toml"), &patches)?;
    watch(outside(root, &commands, &["build", "--bins"]), |_| ())
}

/// Tests the default project template and follows the steps in its README.
fn new_project(root: &Path, folder: &Path) -> Result<(), String> {
    let project = create(root, &folder.join("my_app"), None)?;
    without_warnings(outside(root, &project, &["test"]))?;
    let run = |program: &str, arguments: &[&str]| {
        let mut command = Command::new(built(root).join("debug").join(program));
        command.args(arguments).current_dir(&project).env("CARGO_TARGET_DIR", built(root));
        // Isolate the node from other nodes on this machine.
        command.env("XDG_STATE_HOME", folder).env("XDG_RUNTIME_DIR", folder);
        command.env("MACULA_NODE_ADDRESS", "127.0.0.1:0");
        output(command)
    };
    print!("{}", run("cargo-macula", &["macula", "start"])?);
    let answer = run("macula_ctl", &["--node", "my_app", "call", "greet", "Ada"]);
    run("macula_ctl", &["--node", "my_app", "stop"])?;
    match answer?.trim() {
        "Hello, Ada!" => Ok(()),
        other => Err(format!("unexpected reply from the new project: `{other}`")),
    }
}

/// Creates a project from each example and runs it with `--help`.
fn examples(root: &Path, folder: &Path) -> Result<(), String> {
    // `cargo macula new` decides which examples are templates, and lists them when it rejects a name.
    let error = create(root, &folder.join("unknown"), Some("unknown")).err().unwrap_or_default();
    let (_, names) = error
        .rsplit_once("`unknown`, only ")
        .ok_or_else(|| format!("expected a list of templates: {error}"))?;
    for name in names.split(", ") {
        let project = create(root, &folder.join(format!("my_{name}")), Some(name))?;
        without_warnings(outside(root, &project, &["run", "--", "--help"]))?;
    }
    Ok(())
}

/// Runs cargo, and fails if it or the compiler warns.
fn without_warnings(mut cargo: Command) -> Result<(), String> {
    cargo.env("CARGO_TERM_COLOR", "never");
    let mut warnings = Vec::new();
    watch(cargo, |line| warnings.extend(line.strip_prefix("warning").map(str::to_owned)))?;
    warnings.first().map_or(Ok(()), |first| Err(format!("a new project builds with a warning{first}")))
}

/// Runs `cargo macula new`, as built from the packaged crates.
fn create(root: &Path, project: &Path, template: Option<&str>) -> Result<PathBuf, String> {
    let mut new = Command::new(built(root).join("debug/cargo-macula"));
    new.args(["macula", "new"]).arg(project).arg("--source").arg(root);
    new.args(template.into_iter().flat_map(|name| ["--template", name]));
    print!("{}", output(new)?);
    Ok(project.to_owned())
}

/// Runs the program from [`PAGE`] and checks its output.
fn greet(root: &Path, program: &Path) -> Result<(), String> {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    let mut has_greeted = false;
    let run = outside(root, program, &["run", "--bin", &name]);
    watch(run, |line| has_greeted |= line == "home.kitchen: 21.5")?;
    has_greeted.then_some(()).ok_or_else(|| format!("the program {name} did not print its message"))
}

/// Builds a cargo command that runs in the project directory `program`.
fn outside(root: &Path, program: &Path, args: &[&str]) -> Command {
    let mut command = cargo(program, args);
    command.env("CARGO_TARGET_DIR", built(root));
    command
}

/// Returns the target directory that all projects share, so that common dependencies compile only once.
fn built(root: &Path) -> PathBuf {
    target(root).join("installed")
}

fn write_program(root: &Path, program: &Path, page: &str, settings: &str) -> Result<(), String> {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    let manifest = format!("[package]\nname = \"{name}\"\nedition = \"2024\"\n\n{settings}\n[workspace]\n");
    write(&program.join("Cargo.toml"), &manifest)?;
    // Pin the dependency versions that the tests ran with.
    write(&program.join("Cargo.lock"), &read(&root.join("Cargo.lock"))?)?;
    let first = *blocks(page, "rust").first().ok_or_else(|| format!("{PAGE} has no program"))?;
    write(&program.join("src/main.rs"), first)
}

/// Returns the fenced code blocks of `page` that are tagged with `language`.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let begin = format!("\n```{language}\n");
    let parts = page.split(begin.as_str()).skip(1);
    parts.filter_map(|part| part.split("```").next()).collect()
}

/// Replaces each path dependency on this repository with the source that `of` returns for that path.
fn replace_paths(settings: &str, of: impl Fn(&str) -> String) -> String {
    let mut parts = settings.split(HERE);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| match part.split_once('"') {
        Some((path, rest)) => text + &of(path) + rest,
        None => text + part,
    })
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|cause| format!("{}: {cause}", path.display()))
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    let folder = path.parent().unwrap_or(path);
    let written = fs::create_dir_all(folder).and_then(|()| fs::write(path, text));
    written.map_err(|cause| format!("{}: {cause}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::workspace_root;

    #[test]
    fn library_page_has_a_program_and_a_manifest() {
        let page = read(&workspace_root().join(PAGE)).unwrap();
        assert!(blocks(&page, "rust")[0].contains("home.kitchen"));
        let settings = replace_paths(&blocks(&page, "toml").concat(), |path| format!("<{path}>"));
        assert!(settings.contains("macula = { <macula> }") && !settings.contains("[patch"), "{settings}");
    }

    /// Windows checks out the links in `macula-platform` as plain files.
    #[cfg(unix)]
    #[test]
    fn patch_sections_of_earlier_releases_resolve_to_the_registry() {
        let root = workspace_root();
        let project = std::env::temp_dir().join(format!("macula-patched-{}", std::process::id()));
        for directory in ["patches", "macula-platform"] {
            let patches = ["base2histogram", "display-more"]
                .map(|name| format!("{name} = {{ path = {:?} }}\n", root.join(directory).join(name)));
            let manifest = format!(
                "[package]\nname = \"patched\"\nedition = \"2024\"\n[dependencies]\nbase2histogram = \"0.2\"\n\
                 display-more = \"0.2\"\n[workspace]\n[patch.crates-io]\n{}",
                patches.concat()
            );
            write(&project.join("Cargo.toml"), &manifest).unwrap();
            write(&project.join("src/lib.rs"), "").unwrap();
            output(cargo(&project, &["generate-lockfile", "--offline"])).unwrap();
            let lock = read(&project.join("Cargo.lock")).unwrap();
            fs::remove_dir_all(&project).unwrap();
            assert_eq!(lock.matches("[[patch.unused]]").count(), 2, "{lock}");
        }
    }
}
