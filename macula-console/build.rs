//! Prepares the web console's files for embedding by `src/web.rs`.
//!
//! Bundles `app.js` with its imports, because fetching the modules one by one takes longer than running them.
//! The sources also run in a browser without bundling.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// Directories that contain modules. The others hold the console's tests and tools.
const MODULES: [&str; 2] = ["lib", "pages"];

/// The entry module.
const APP: &str = "app.js";

/// Static files that are embedded unchanged.
const FILES: [&str; 4] = ["icon.svg", "index.html", "style.css", "theme.js"];

fn main() -> io::Result<()> {
    let web = folder("CARGO_MANIFEST_DIR")?.join("web");
    let joined = folder("OUT_DIR")?.join(APP);
    // Watch whole directories, so that new files trigger a rebuild.
    for name in MODULES.iter().chain(&FILES).chain([&APP]) {
        println!("cargo::rerun-if-changed={}", web.join(name).display());
    }
    let mut script = Script { web: &web, text: String::new(), modules: BTreeMap::new() };
    let app = script.module(APP)?;
    fs::write(&joined, script.text + &app.text)?;

    let files = FILES.iter().map(|name| (*name, web.join(name))).chain([(APP, joined)]);
    let mut hasher = DefaultHasher::new();
    let mut table = String::new();
    for (name, path) in files {
        (name, fs::read(&path)?).hash(&mut hasher);
        table += &format!("    ({name:?}, include_bytes!({path:?})),\n");
    }
    let hash = hasher.finish();
    let code = format!("const HASH: &str = \"{hash:016x}\";\nstatic FILES: &[File] = &[\n{table}];\n");
    fs::write(folder("OUT_DIR")?.join("files.rs"), code)
}

fn folder(variable: &str) -> io::Result<PathBuf> {
    env::var_os(variable).map(PathBuf::from).ok_or_else(|| io::Error::other(format!("no {variable}")))
}

/// A bundle of modules in dependency order.
struct Script<'a> {
    web: &'a Path,
    text: String,
    /// Modules seen so far, and whether each has been appended to `text`.
    modules: BTreeMap<String, bool>,
}

/// A module with its `import` and `export` statements rewritten.
#[derive(Default)]
struct Module {
    text: String,
    exports: Vec<String>,
}

impl Script<'_> {
    /// Reads a module and appends its imports to the bundle.
    fn module(&mut self, name: &str) -> io::Result<Module> {
        let mut module = Module::default();
        for line in fs::read_to_string(self.web.join(name))?.lines() {
            let wrong = || io::Error::other(format!("{name}: cannot bundle this statement: {line}"));
            let line = if let Some(import) = line.strip_prefix("import ") {
                let (names, from) = import.split_once(" from '").ok_or_else(wrong)?;
                let from = resolve(name, from.strip_suffix("';").ok_or_else(wrong)?);
                self.add(&from)?;
                let names = match names.strip_prefix('{') {
                    Some(_) => names.replace(" as ", ": "),
                    None => format!("{{ {DEFAULT}: {names} }}"),
                };
                format!("const {names} = {};", variable(&from))
            } else if let Some(value) = line.strip_prefix("export default ") {
                module.exports.push(DEFAULT.to_owned());
                format!("const {DEFAULT} = {value}")
            } else if let Some(declared) = line.strip_prefix("export ") {
                module.exports.push(declared_name(declared).ok_or_else(wrong)?.to_owned());
                declared.to_owned()
            } else {
                line.to_owned()
            };
            module.text += &line;
            module.text.push('\n');
        }
        Ok(module)
    }

    /// Appends a module unless it is already in the bundle.
    fn add(&mut self, name: &str) -> io::Result<()> {
        match self.modules.insert(name.to_owned(), false) {
            Some(true) => {}
            Some(false) => return Err(io::Error::other(format!("{name} is part of an import cycle"))),
            None => {
                let Module { text, exports } = self.module(name)?;
                let variable = variable(name);
                let exports = exports.join(", ");
                let written = write!(
                    self.text,
                    "const {variable} = (() => {{\n{text}return {{ {exports} }};\n}})();\n\n"
                );
                written.map_err(io::Error::other)?;
            }
        }
        self.modules.insert(name.to_owned(), true);
        Ok(())
    }
}

/// Variable name for a default export.
const DEFAULT: &str = "$default";

/// Returns the name of the variable that holds a module's exports.
fn variable(module: &str) -> String {
    format!("${}", module.trim_end_matches(".js").replace(['/', '-'], "_"))
}

/// Returns the name that `line` declares. `let` and `var` are unsupported, because importers would not see
/// reassignments.
fn declared_name(line: &str) -> Option<&str> {
    let kinds = ["const ", "class ", "function ", "async function "];
    let rest = kinds.iter().find_map(|kind| line.strip_prefix(kind))?;
    rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().filter(|name| !name.is_empty())
}

/// Resolves an import path relative to `module`.
fn resolve(module: &str, path: &str) -> String {
    let mut place: Vec<_> = module.split('/').collect();
    place.pop();
    for part in path.split('/') {
        match part {
            "." => {}
            ".." => drop(place.pop()),
            part => place.push(part),
        }
    }
    place.join("/")
}
