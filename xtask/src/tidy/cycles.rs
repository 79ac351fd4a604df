//! Refuses new import cycles among the files of a crate, since no file of a cycle can be read without the others.
//!
//! A file depends on the files that define the names in its top-level `use` declarations. Re-exports are followed, and
//! are not dependencies themselves.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use super::lines::is_test_file;

/// The file that lists the tolerated cycles, one per line.
pub(super) const TOLERATED: &str = "xtask/src/tidy/cycles.txt";

const RULE: &str = "cycle";

/// Maximum length of a chain of re-exports.
const REEXPORTS_MAX: usize = 8;

/// The directory of a crate, followed by the path of a module in it.
type Module = Vec<String>;

/// The imports of the product's files.
#[derive(Default)]
pub(super) struct Imports(BTreeMap<Module, Vec<Import>>);

struct Import {
    path: Vec<String>,
    /// The name in the importing module.
    name: String,
    is_reexport: bool,
}

impl Imports {
    /// Reads a formatted source file, unless it is a test or not part of the product.
    pub(super) fn add(&mut self, path: &str, text: &str) {
        let Some((package, file)) = path.strip_suffix(".rs").and_then(|path| path.split_once("/src/")) else {
            return;
        };
        if !package.starts_with("macula") || is_test_file(path) {
            return;
        }
        let mut module = vec![package.to_owned()];
        if !matches!(file, "lib" | "main") {
            module.extend(file.split('/').map(str::to_owned));
        }
        let imports = self.0.entry(module).or_default();
        for (at, _) in text.match_indices("use ") {
            let visibility = text[..at].rsplit('\n').next().unwrap_or_default();
            if matches!(visibility, "" | "pub " | "pub(crate) " | "pub(super) ") {
                let tree = text[at + "use ".len()..].split(';').next().unwrap_or_default();
                imports.extend(flatten(tree).iter().map(|path| Import::new(path, !visibility.is_empty())));
            }
        }
    }

    /// Compares the cycles with the text of [`TOLERATED`].
    pub(super) fn check(&self, tolerated: &str) -> Vec<Finding> {
        let cycles = self.cycles();
        let mut findings = Vec::new();
        for cycle in cycles.iter().filter(|cycle| !tolerated.lines().any(|line| line == *cycle)) {
            let advice =
                format!("move what these files share into a file that imports none of them: {cycle}");
            findings.push(Finding::new(TOLERATED, 1, RULE, advice));
        }
        for (at, _) in tolerated.lines().enumerate().filter(|(_, line)| !cycles.contains(*line)) {
            let advice = "this cycle has changed: remove the files that have left it, and add none";
            findings.push(Finding::new(TOLERATED, at + 1, RULE, advice));
        }
        findings
    }

    /// Describes each strongly connected component, as in `macula-rpc: call call/retry`.
    fn cycles(&self) -> BTreeSet<String> {
        let direct: BTreeMap<_, _> =
            self.0.keys().map(|module| (module, self.dependencies(module))).collect();
        let reached: BTreeMap<_, _> = direct.keys().map(|module| (*module, reach(&direct, module))).collect();
        let mut cycles = BTreeSet::new();
        for (module, others) in &reached {
            let members = others.iter().filter(|other| reached[*other].contains(module));
            let names: Vec<_> = members.map(|member| file_name(member)).collect();
            if names.len() > 1 {
                cycles.insert(format!("{}: {}", module[0], names.join(" ")));
            }
        }
        cycles
    }

    fn dependencies(&self, module: &Module) -> Vec<&Module> {
        let imports = self.0[module].iter().filter(|import| !import.is_reexport);
        imports.filter_map(|import| self.resolve(module, &import.path, REEXPORTS_MAX)).collect()
    }

    /// Returns the module that defines `path`, or `None` if it is in another crate.
    fn resolve(&self, from: &Module, path: &[String], reexports_left: usize) -> Option<&Module> {
        let mut module = from.clone();
        for (at, segment) in path.iter().enumerate() {
            let child = [module.as_slice(), &path[at..=at]].concat();
            match segment.as_str() {
                "crate" => module.truncate(1),
                "super" => _ = module.pop(),
                "self" => {}
                _ if self.0.contains_key(&child) => module = child,
                _ if at == 0 => return None,
                _ => match self.0.get(&module)?.iter().find(|import| import.name == *segment) {
                    Some(import) => {
                        return self.resolve(&module, &import.path, reexports_left.checked_sub(1)?);
                    }
                    None => break,
                },
            }
        }
        self.0.get_key_value(&module).map(|(module, _)| module)
    }
}

impl Import {
    fn new(text: &str, is_reexport: bool) -> Self {
        let name = text.rsplit([' ', ':']).next().unwrap_or_default().to_owned();
        let path = text.split(' ').next().unwrap_or_default().split("::").map(str::to_owned).collect();
        Self { path, name, is_reexport }
    }
}

/// Expands the braces of a `use` tree.
fn flatten(tree: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let mut prefixes = Vec::new();
    for piece in tree.split_inclusive(['{', ',', '}']) {
        let text = piece.trim_end_matches(['{', ',', '}']).trim();
        if piece.ends_with('{') {
            prefixes.push(text);
        } else if !text.is_empty() {
            paths.push((prefixes.concat() + text).trim_end_matches("::self").to_owned());
        }
        if piece.ends_with('}') {
            prefixes.pop();
        }
    }
    paths
}

/// Returns the modules that `start` depends on, directly or not.
fn reach<'a>(direct: &BTreeMap<&'a Module, Vec<&'a Module>>, start: &Module) -> BTreeSet<&'a Module> {
    let mut reached = BTreeSet::new();
    let mut pending = direct[start].clone();
    while let Some(module) = pending.pop() {
        if reached.insert(module) {
            pending.extend(&direct[module]);
        }
    }
    reached
}

fn file_name(module: &[String]) -> String {
    match &module[1..] {
        [] => "lib".to_owned(),
        path => path.join("/"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn imports(files: &[(&str, &str)]) -> Imports {
        let mut imports = Imports::default();
        for (name, text) in files {
            imports.add(&format!("macula-x/src/{name}.rs"), text);
        }
        imports
    }

    #[test]
    fn a_cycle_is_found_through_braces_and_reexports() {
        let imports = imports(&[
            ("lib", "pub use a::First as Renamed;"),
            ("a", "use crate::{\n    b::{self, Second},\n    leaf::Leaf,\n};"),
            ("b", "use c::Third;"),
            ("b/c", "use super::super::Renamed;"),
            ("leaf", "use std::a::First;"),
        ]);
        assert_eq!(Vec::from_iter(imports.cycles()), ["macula-x: a b b/c"]);
    }

    #[test]
    fn reexports_and_tests_form_no_cycle() {
        let imports = imports(&[
            ("a", "pub(crate) use b::B;\nuse b_test::T;\nmod tests {\n    use crate::a::b::B;\n}"),
            ("a/b", "use super::A;"),
            ("a/b_test", "use super::A;"),
        ]);
        assert_eq!(imports.check(""), []);
    }

    #[test]
    fn only_the_listed_cycles_pass() {
        let imports = imports(&[("a", "use crate::b;"), ("b", "use crate::c;"), ("c", "use crate::a;")]);
        assert_eq!(imports.check("macula-x: a b c\n"), []);
        assert!(imports.check("")[0].advice.ends_with("macula-x: a b c"));
        assert_eq!(imports.check("macula-x: a b\n").len(), 2);
        assert_eq!(imports.check("macula-x: a b c\nmacula-x: d e\n")[0].line, 2);
    }
}
