//! Generates the reference page from the schema.

use std::fmt::Write;

use crate::constraint::CONSTRAINTS;
use crate::schema::key::{Change, Key};
use crate::schema::{KEYS, SECTIONS};

/// Renders the Markdown reference of all configuration keys, which is published as `docs/CONFIGURATION.md`.
pub fn reference_page() -> String {
    let mut page = String::from(PREFACE);
    for (section, doc) in SECTIONS {
        let _infallible = write!(page, "\n## [{section}]\n\n{}\n", paragraph(doc));
        for key in KEYS.iter().filter(|key| key.section() == *section) {
            entry(&mut page, key);
        }
    }
    page.push_str("\n## Rules between keys\n\n");
    for constraint in CONSTRAINTS {
        let _infallible = writeln!(page, "- `{}`: {}.", constraint.keys[0], constraint.rule);
    }
    page.push_str("\n## A complete file\n\nThis file sets every key to its default. Keys without a default are commented out.\n\n```toml\n");
    page.push_str(&complete_file());
    page.push_str("```\n");
    page
}

const PREFACE: &str = "\
<!-- Generated from macula-config/src/schema.rs. To update: MACULA_UPDATE_DOCS=1 cargo nextest run -p macula-config reference -->

# Configuration

A node reads its configuration from a TOML file, from environment variables and from the program (command-line
options, or a builder in code). The program overrides the environment, which overrides the file, which overrides the
defaults. The whole configuration is validated before the node starts, and all errors are reported together.

`macula_ctl config check FILE` validates a file and the environment without starting a node. It also reads the files that
they name: certificates, keys, the policy, users and links. Keys marked *live* can be changed while the node runs.

## Value syntax

- **Durations** have a unit: `\"500ms\"`, `\"1.5s\"`, `\"1m30s\"`, `\"2h\"`, `\"7d\"`. Always write the unit, because a bare
  `10` means 10 milliseconds here but 10 seconds in an option of `macula_ctl`.
- **Sizes** are in bytes, or have a unit: `\"8MB\"` is 8,000,000 bytes, and `\"64KiB\"` and `\"64K\"` are 65,536.
- **Paths** may start with `~/` or `$HOME/`. Any other variable is an error. A relative path in a file is looked up in the
  current directory first, and then next to that file. Other relative paths start at the current directory.
- **Files** are encoded in UTF-8, or in UTF-16 with a byte-order mark. An unknown key is an error.

## Environment variables

- List items are separated by commas.
- Quotes and whitespace around a value are ignored, as in `MACULA_LOG_LEVEL=\"debug\" `. An empty variable counts as unset.
- A variable that was evidently meant to set a key is an error. This covers misspelled names, names without a section
  (`MACULA_CA_FILE` for `MACULA_QUIC_CA_FILE`) and names of command-line options (`MACULA_LISTEN`).
- Other variables that start with `MACULA_` are ignored with a warning.
- `MACULA_NODE` is used by `macula_ctl`. The variables that container platforms generate for a service named `macula`
  (`MACULA_SERVICE_HOST`, `MACULA_PORT=udp://…`) are ignored.
";

fn entry(page: &mut String, key: &Key) {
    let default = match key.default {
        Some(_) => format!("`{}`", key.default_value()),
        None => "unset".into(),
    };
    let change = match key.change {
        Change::Live => "live".into(),
        Change::Restart(why) => format!("needs a restart ({why})"),
    };
    let _infallible = write!(
        page,
        "\n### {}\n\n{}\n\n- Default: {default}\n- Value: {}\n- Environment: `{}`\n- Change: {change}\n",
        key.name,
        paragraph(key.doc),
        key.kind.rule(),
        key.env(),
    );
}

fn complete_file() -> String {
    let mut file = String::new();
    for (at, (section, _)) in SECTIONS.iter().enumerate() {
        let _infallible = writeln!(file, "{}[{section}]", if at == 0 { "" } else { "\n" });
        for key in KEYS.iter().filter(|key| key.section() == *section) {
            let _infallible = match key.default {
                Some(_) => writeln!(file, "{} = {}", key.field(), key.default_value()),
                None => writeln!(file, "# {} = \"…\"", key.field()),
            };
        }
    }
    file
}

/// Joins the lines of each paragraph of a doc comment.
fn paragraph(doc: &str) -> String {
    let lines: Vec<&str> = doc.lines().map(str::trim).collect();
    let paragraphs = lines.split(|line| line.is_empty()).filter(|lines| !lines.is_empty());
    paragraphs.map(|lines| lines.join(" ")).collect::<Vec<_>>().join("\n\n")
}
