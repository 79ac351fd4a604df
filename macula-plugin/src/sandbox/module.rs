//! Compilation of modules, and the checks of their imports and exports.

use std::fmt;
use std::sync::Arc;

use wasmi::{CompilationMode, Engine, ExternType, Linker, ValType};
use wasmparser::{Parser, Payload};

use super::context::Context;
use super::{Fault, Handler, Limits, abi, wasi};

const MAGIC: &[u8] = b"\0asm";
const ABI_PREFIX: &str = "macula_abi_";

/// Number of locals that a module may declare beyond one for each of its bytes.
const SPARE_LOCALS: usize = 50_000;

const PARAMETERS_MAX: usize = 64;

/// A validated and compiled module. Cheap to clone.
#[derive(Clone)]
pub struct Module {
    pub(super) inner: wasmi::Module,
    pub(super) linker: Arc<Linker<Context>>,
}

impl Module {
    /// Compiles a module in the binary format.
    ///
    /// # Errors
    /// [`Fault::Module`] if it is invalid, too large or does not follow the ABI.
    pub fn compile(wasm: &[u8], limits: &Limits) -> Result<Self, Fault> {
        if wasm.len() > limits.module_bytes_max {
            return Err(Fault::Module(format!(
                "the module has {} bytes, and `plugins.module_bytes_max` allows {}: build it in release mode",
                wasm.len(),
                limits.module_bytes_max
            )));
        }
        if !wasm.starts_with(MAGIC) {
            return Err(Fault::Module("not a WebAssembly module: pass the compiled `.wasm` file".into()));
        }
        check_complexity(wasm)?;
        let mut config = wasmi::Config::default();
        // A branch out of a block with 1,000 results takes two bytes, and compiles to 1,000 instructions.
        config.wasm_multi_value(false);
        // Lazy compilation would charge its fuel to whichever message first reaches a function.
        config.compilation_mode(CompilationMode::Eager);
        config.consume_fuel(true).ignore_custom_sections(true).wasm_multi_memory(false);
        // An engine never frees compiled code, so each module has its own.
        let engine = Engine::new(&config);
        let inner = wasmi::Module::new(&engine, wasm).map_err(invalid)?;
        check_abi(&inner)?;
        let linker = link(&inner).map_err(|error| Fault::Module(error.to_string()))?;
        Ok(Self { inner, linker: Arc::new(linker) })
    }

    /// Checks that the module exports a handler.
    ///
    /// # Errors
    /// [`Fault::Module`] if it does not.
    pub fn require(&self, handler: Handler) -> Result<(), Fault> {
        match self.inner.get_export(handler.export()) {
            Some(_) => Ok(()),
            None => Err(missing(handler)),
        }
    }
}

pub(super) fn missing(handler: Handler) -> Fault {
    Fault::Module(format!("the module has no handler `{}`", handler.export()))
}

fn invalid(error: impl fmt::Display) -> Fault {
    Fault::Module(format!("invalid or unsupported WebAssembly: {error}"))
}

/// Keeps the time to compile a module proportional to its size. A few bytes can declare thousands of locals, or
/// refer to a type with hundreds of parameters.
fn check_complexity(wasm: &[u8]) -> Result<(), Fault> {
    let mut allowance = wasm.len() + SPARE_LOCALS;
    for payload in Parser::new(0).parse_all(wasm) {
        match payload.map_err(invalid)? {
            Payload::TypeSection(types) => {
                for ty in types.into_iter_err_on_gc_types() {
                    if ty.map_err(invalid)?.params().len() > PARAMETERS_MAX {
                        return Err(invalid(format_args!(
                            "a function has more than {PARAMETERS_MAX} parameters"
                        )));
                    }
                }
            }
            Payload::CodeSectionEntry(function) => {
                for locals in function.get_locals_reader().map_err(invalid)? {
                    let (count, _) = locals.map_err(invalid)?;
                    allowance = allowance
                        .checked_sub(count as usize)
                        .ok_or_else(|| invalid("its functions declare more locals than they can use"))?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn check_abi(module: &wasmi::Module) -> Result<(), Fault> {
    if module.get_export("macula_abi_1").is_none() {
        let version = module.exports().find_map(|export| export.name().strip_prefix(ABI_PREFIX));
        return Err(Fault::Module(match version {
            Some(version) => {
                format!("the module needs ABI version {version:.16}, and this node has 1: upgrade it")
            }
            None => "the module does not export `macula_abi_1`: build it with a Macula SDK".into(),
        }));
    }
    if !matches!(module.get_export("memory"), Some(ExternType::Memory(_))) {
        return Err(Fault::Module("the module does not export its memory as `memory`".into()));
    }
    for name in Handler::ALL.map(Handler::export).into_iter().chain(["on_start"]) {
        match module.get_export(name) {
            None => {}
            Some(ExternType::Func(ty)) if ty.params().is_empty() && ty.results() == [ValType::I32] => {}
            Some(_) => return Err(Fault::Module(format!("`{name}` must be a function of type `() -> i32`"))),
        }
    }
    Ok(())
}

fn link(module: &wasmi::Module) -> Result<Linker<Context>, wasmi::Error> {
    let mut linker = Linker::new(module.engine());
    // The real WASI functions replace their stubs.
    linker.allow_shadowing(true);
    for import in module.imports() {
        match (import.module(), import.ty()) {
            (abi::MODULE, ExternType::Func(_)) if abi::FUNCTIONS.contains(&import.name()) => {}
            (wasi::MODULE, ExternType::Func(ty)) => wasi::define_stub(&mut linker, import.name(), ty)?,
            (namespace, _) => {
                return Err(wasmi::Error::new(format!(
                    "the module imports `{namespace:.64}.{:.64}`, which is not part of the plugin ABI",
                    import.name()
                )));
            }
        }
    }
    abi::define(&mut linker)?;
    wasi::define(&mut linker)?;
    Ok(linker)
}

impl fmt::Debug for Module {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Module").finish_non_exhaustive()
    }
}
