//! Generates the reference page from the schema.

use std::fmt::Write;

use crate::constraint::CONSTRAINTS;
use crate::schema::key::{Change, Key};
use crate::schema::{KEYS, SECTIONS};

/// Renders the Markdown reference of all configuration keys, which is published as `docs/reference/configuration.md`.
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

A node reads its configuration from a TOML file, from environment variables, from the program (command-line options, or
a builder in code) and from its [saved values](#saved-values). Each of these sources overrides those before it, and
`macula_ctl config list` shows the source of every value. The whole configuration is validated before the node starts,
and all errors are reported together.

`macula_ctl config check FILE` validates a file and the environment without starting a node. It also reads the files that
they name: certificates, keys, the policy, users and links. Keys marked *live* can be changed while the node runs.

A setting that has no effect, such as `tunnel.listen` while tunnels are off, gets a warning from `config check` and at startup.
`health` lists it for as long as that is so. It also warns if the file has been edited, and the node has yet to restart.

An unknown key stops the start. In a file that earlier releases must read too, begin the line of a new key with `#!0.5.0`
and a space. Release 0.5.0 and later ones read the rest of that line, and the others take it for a comment.

## Saved values

| Command | Effect |
|---|---|
| `config set KEY VALUE…` | changes live keys until the node stops |
| `config set KEY VALUE… --save` | also saves the values; keys that need a restart change at the next start |
| `config unset KEY…` | removes saved values, and returns live keys to the values of the other sources |
| `restart` | shuts the node down in order, and runs its `macula_ctl start` command again in the same process |

Saved values are stored in `saved-config.json` in the data directory, and override even command-line options. The node
logs a warning at startup for each value that it overrides, and so does `config check`. For a stopped node, use
`config unset KEY --data-dir DIR` or `--config FILE`. These keys cannot be saved: `node.id`,
`node.name`, `node.data_dir`, `node.realms`, `admin.socket` and `bootstrap.ticket`.

A change with which the node could not start is refused, such as a `scope.name` that differs from the certified one. `restart`
checks the configuration file in the same way.

A node starts without a saved value that has become unusable, for example because its file is gone or its port is taken,
and tries it again at the next start. The health check `config` reports that. A value that restricts the node is never
left out, and has [the same effect](security.md#damaged-files) as in the configuration file. That includes a listen address,
if the node would otherwise listen more widely.

## Remote changes

A change made with `--site` is on trial, unless it is to `log.level`. It is confirmed once the requesting node still has
an operator's rights, and the site completes a new handshake: with a public node if it has one to depend on, and
otherwise with the requester or a holder of the mesh's key.
After a change of `node.advertise`, a node that is not behind a NAT must be reached at one of the new addresses.

| Case | Rollback |
|---|---|
| the change takes the operator's rights away | after 5 s |
| no new handshake succeeds | after a minute |
| the node restarts during the trial | a minute after the start, or at the fourth start |
| a key that needs a restart keeps the node out of the mesh | three minutes after the start, with another restart |
| the node cannot start with the change | at once, with another start |

A rollback restores the running and the saved values of all keys on trial. It causes the event `config_rolled_back`, and
a warning of the health check `config` until the next `config set` or `config unset`. A local change ends the trial of
its keys. `admin.remote` cannot be changed remotely.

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
