//! The reference page, written from the schema.

use std::fmt::Write;

use super::key::{Change, Key};
use super::resolved::LAWS;
use super::schema::{KEYS, SECTIONS};

/// Renders the reference of all configuration keys as Markdown: the text of `docs/CONFIGURATION.md`.
pub fn reference_page() -> String {
    let mut page = String::from(PREFACE);
    for (section, doc) in SECTIONS {
        let _infallible = write!(page, "\n## [{section}]\n\n{}\n", paragraph(doc));
        for key in KEYS.iter().filter(|key| key.section() == *section) {
            entry(&mut page, key);
        }
    }
    page.push_str("\n## Rules between keys\n\n");
    for law in LAWS {
        let _infallible = writeln!(page, "- `{}`: {}.", law.keys[0], law.rule);
    }
    page.push_str("\n## A complete file\n\nAll defaults, written out; a key that is unset by default is commented out.\n\n```toml\n");
    page.push_str(&complete_file());
    page.push_str("```\n");
    page
}

const PREFACE: &str = "\
<!-- Written from macula/src/config/schema.rs. To update: MACULA_UPDATE_DOCS=1 cargo nextest run -p macula reference -->

# Configuration

A node reads its configuration from a TOML file, the environment and the program (command-line options, or a
builder in code). The program wins over the environment, the environment over the file, the file over the
defaults. All of it is checked before the node starts, and all errors are reported at once.

- Durations are numbers with units: `\"500ms\"`, `\"1.5s\"`, `\"1m30s\"`, `\"2h\"`, `\"7d\"`. Always write the unit: without
  one, `10` is 10 milliseconds here and 10 seconds in an option of `macula_ctl`.
- Sizes are bytes, or numbers with units: `\"8MB\"` is 8,000,000 bytes, `\"64KiB\"` and `\"64K\"` are 65,536.
- `~/` and `$HOME/` at the beginning of a path are the home directory; any other variable is an error. A relative path in a file is
  looked up in the current directory first, then beside that file; anywhere else it starts at the current directory.
- A file is UTF-8, or UTF-16 with a byte-order mark.
- In an environment variable a list has commas between its items. Quotes and blanks around a value mean nothing, as in
  `MACULA_LOG_LEVEL=\"debug\" `, and an empty variable counts as not set.
- An unknown key is an error, and so is a variable that was meant for a key: a mistyped one, one without its section
  (`MACULA_CA_FILE` for `MACULA_QUIC_CA_FILE`), or one that is called like an option (`MACULA_LISTEN`). Others that begin with
  `MACULA_` are ignored with a warning. `MACULA_NODE` is the command line's own, and what container platforms set for a
  service called `macula` (`MACULA_SERVICE_HOST`, `MACULA_PORT=udp://…`) does no harm.
- `macula_ctl config check FILE` lists all errors of a file and the environment, without starting a node.
- Keys marked as *live* can be changed while the node runs.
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

/// Doc comments as one flowing paragraph each.
fn paragraph(doc: &str) -> String {
    let lines: Vec<&str> = doc.lines().map(str::trim).collect();
    let paragraphs = lines.split(|line| line.is_empty()).filter(|lines| !lines.is_empty());
    paragraphs.map(|lines| lines.join(" ")).collect::<Vec<_>>().join("\n\n")
}
