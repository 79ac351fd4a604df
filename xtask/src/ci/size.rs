//! Limits the size of the debug build of `macula_ctl`.
//!
//! Unlike the build time, the size does not depend on the machine's speed, and both grow with the amount of code that
//! is instantiated.

use std::env::consts::{ARCH, OS};
use std::path::Path;
use std::process::Command;

use crate::command::{output, target};

/// Budget for code and data on x86-64 Linux. Symbols and debug information do not count.
const BUDGET_BYTES: u64 = 153_000_000;

pub(super) fn check(root: &Path) -> Result<(), String> {
    // This program comes with the linker.
    let mut size = Command::new("size");
    size.arg(target(root).join("debug/macula_ctl"));
    let table = output(size)?;
    let bytes = loaded_bytes(&table).ok_or_else(|| format!("cannot parse the output of `size`: {table}"))?;
    println!("macula_ctl has {} of code and data", megabytes(bytes));
    if (ARCH, OS) == ("x86_64", "linux") { within_budget(bytes) } else { Ok(()) }
}

/// Returns the sum of the columns `text` and `data`.
fn loaded_bytes(table: &str) -> Option<u64> {
    let mut columns = table.lines().nth(1)?.split_whitespace().map(|column| column.parse::<u64>().ok());
    Some(columns.next()?? + columns.next()??)
}

fn within_budget(bytes: u64) -> Result<(), String> {
    if bytes <= BUDGET_BYTES {
        return Ok(());
    }
    Err(format!(
        "macula_ctl exceeds its budget of {}: see \"Build time\" in docs/internals/development.md, and raise the budget in {} only \
         for code that is needed",
        megabytes(BUDGET_BYTES),
        file!()
    ))
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_and_data_are_added() {
        let table = "   text\t   data\t    bss\t    dec\t    hex\tfilename\n   1200\t     34\t      8\t   1242\t    4da\ta\n";
        assert_eq!(loaded_bytes(table), Some(1234));
        assert_eq!(loaded_bytes("size: 'a': No such file\n"), None);
    }

    #[test]
    fn one_byte_over_the_budget_fails() {
        assert_eq!(within_budget(BUDGET_BYTES), Ok(()));
        assert!(within_budget(BUDGET_BYTES + 1).unwrap_err().contains("exceeds its budget"));
    }
}
