//! The Linux architectures that `dist` and `cross` build for, and the tools that each one needs.

use std::env::{self, consts};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::target;
use crate::toolchain::{Toolchain, target_variable};
use crate::web;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    /// Name in the paths and file names of a release.
    pub(crate) name: &'static str,
    /// Rust's target triple.
    pub(crate) triple: &'static str,
    /// Debian's name of the architecture.
    debian: &'static str,
    /// Prefix of the GNU tools.
    gnu: &'static str,
    /// Name of the CPU family in qemu and in [`consts::ARCH`].
    cpu: &'static str,
}

const MACHINES: [Machine; 3] = [
    Machine {
        name: "x86_64",
        triple: "x86_64-unknown-linux-gnu",
        debian: "amd64",
        gnu: "x86_64-linux-gnu",
        cpu: "x86_64",
    },
    Machine {
        name: "aarch64",
        triple: "aarch64-unknown-linux-gnu",
        debian: "arm64",
        gnu: "aarch64-linux-gnu",
        cpu: "aarch64",
    },
    Machine {
        name: "armv7",
        triple: "armv7-unknown-linux-gnueabihf",
        debian: "armhf",
        gnu: "arm-linux-gnueabihf",
        cpu: "arm",
    },
];

/// The tools that build for a machine.
pub(crate) struct Compiler {
    machine: Machine,
    toolchain: Toolchain,
}

impl Machine {
    /// Parses a machine's name, its target triple or its name in Debian.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let is_named = |machine: &Self| [machine.name, machine.triple, machine.debian].contains(&text);
        MACHINES.into_iter().find(is_named).ok_or_else(|| {
            let names = MACHINES.map(|machine| format!("{} ({})", machine.name, machine.triple));
            format!("expected one of {}", names.join(", "))
        })
    }

    /// Returns the machine that runs this task.
    pub(crate) fn host() -> Result<Self, String> {
        let host = MACHINES.into_iter().find(|machine| machine.is_host());
        host.ok_or_else(|| format!("there are no releases for {} on {}", consts::OS, consts::ARCH))
    }

    pub(crate) fn is_host(self) -> bool {
        cfg!(target_os = "linux") && self.cpu == consts::ARCH
    }

    /// Returns the path of the qemu that runs this machine's programs. The error names its package.
    pub(crate) fn emulator(self) -> Result<PathBuf, String> {
        let name = format!("qemu-{}", self.cpu);
        let found = web::find(&name).or_else(|| web::find(&format!("{name}-static")));
        found.ok_or_else(|| format!("{name} is missing: run `apt install qemu-user`"))
    }

    /// Returns the directory in which qemu looks for this machine's shared libraries.
    pub(crate) fn libraries(self) -> PathBuf {
        env::var_os("QEMU_LD_PREFIX").map_or_else(|| Path::new("/usr").join(self.gnu), PathBuf::from)
    }

    /// Returns the Debian package that has this machine's C library.
    pub(crate) fn libc_package(self) -> String {
        format!("libc6-dev-{}-cross", self.debian)
    }

    /// Finds the Rust and C compilers. The error lists the commands that install the missing ones.
    pub(crate) fn compiler(self) -> Result<Compiler, String> {
        let toolchain = Toolchain::find(self.triple);
        let mut fixes = Vec::new();
        if toolchain.is_none() {
            fixes.push(format!(
                "run `rustup target add {}`, or add a toolchain with that target or with rust-src to the PATH",
                self.triple
            ));
        }
        if self.needs_gcc() && web::find(&self.gcc()).is_none() {
            let gcc = format!("gcc-{}", self.gnu.replace('_', "-"));
            fixes.push(format!("run `apt install {gcc} {}`", self.libc_package()));
        }
        match toolchain {
            Some(toolchain) if fixes.is_empty() => Ok(Compiler { machine: self, toolchain }),
            _ => Err(format!("cannot build for {}:\n  {}", self.name, fixes.join("\n  "))),
        }
    }

    fn gcc(self) -> String {
        format!("{}-gcc", self.gnu)
    }

    /// Returns whether the build uses the GNU cross-compiler, instead of the host's or one that the user has set.
    fn needs_gcc(self) -> bool {
        !self.is_host() && env::var_os(target_variable(self.triple, "LINKER")).is_none()
    }
}

impl Compiler {
    /// Returns the command that builds `macula-ctl` with `profile` and rustc's `flags`, and the directory of its
    /// executables.
    pub(crate) fn build(&self, root: &Path, profile: &str, flags: &str) -> (Command, PathBuf) {
        let triple = self.machine.triple;
        // Two compilers would replace each other's build scripts and macros in one directory.
        let target_dir = if self.toolchain.is_default() { target(root) } else { target(root).join("cross") };
        let arguments =
            ["build", "--locked", "--package", "macula-ctl", "--profile", profile, "--target", triple];
        let mut build = self.toolchain.cargo(root, &arguments);
        build.env("CARGO_TARGET_DIR", &target_dir);
        if self.machine.needs_gcc() {
            build.env(target_variable(triple, "LINKER"), self.machine.gcc());
        }
        let mut flags = flags.to_owned();
        // For a large 32-bit ARM program, GNU ld takes many minutes without optimisation. In a static one, it also drops
        // the Thumb bit from the addresses of glibc's IFUNC resolvers, and the program crashes before `main`.
        if self.machine.cpu == "arm" {
            flags.push_str(" -Clink-arg=-fuse-ld=lld");
            build.envs(self.toolchain.lld_folder().map(|folder| ("COMPILER_PATH", folder)));
        }
        if !flags.is_empty() {
            build.env(target_variable(triple, "RUSTFLAGS"), flags);
        }
        (build, target_dir.join(triple).join(if profile == "dev" { "debug" } else { profile }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_has_three_names() {
        for name in ["armv7", "armhf", "armv7-unknown-linux-gnueabihf"] {
            assert_eq!(Machine::parse(name).unwrap().gcc(), "arm-linux-gnueabihf-gcc");
        }
        assert_eq!(Machine::parse("arm64").unwrap().name, "aarch64");
    }

    #[test]
    fn only_32_bit_arm_is_linked_with_lld() {
        for (name, expected) in [("armv7", "-Cstatic -Clink-arg=-fuse-ld=lld"), ("aarch64", "-Cstatic")] {
            let machine = Machine::parse(name).unwrap();
            let compiler = Compiler { machine, toolchain: Toolchain::default() };
            let (build, _) = compiler.build(Path::new("."), "release", "-Cstatic");
            let variable = target_variable(machine.triple, "RUSTFLAGS");
            let (_, flags) = build.get_envs().find(|(name, _)| **name == *variable).unwrap();
            assert_eq!(flags.unwrap(), expected);
        }
    }

    #[test]
    fn other_targets_are_refused_with_the_supported_ones() {
        for name in ["", "arm", "aarch64-apple-darwin", "x86_64-unknown-linux-musl"] {
            assert!(Machine::parse(name).unwrap_err().contains("armv7 (armv7-unknown-linux-gnueabihf)"));
        }
    }
}
