//! The part of WASI preview 1 that language runtimes need in order to start. It has no files and no sockets.

use std::sync::LazyLock;
use std::time::Instant;

use macula::plugin::LogLevel;
use wasmi::{Caller, FuncType, Linker, Val, ValType};

use super::Fault;
use super::context::{Context, GuestMemory, host_call};
use super::log::unix_time;

pub(super) const MODULE: &str = "wasi_snapshot_preview1";

const SUCCESS: i32 = 0;
const EBADF: i32 = 8;
const EINVAL: i32 = 28;
const ENOSYS: i32 = 52;

const CLOCK_REALTIME: u32 = 0;
const IOV_MAX: u32 = 1024;

/// Defines a function that only returns an error number.
pub(super) fn define_stub(
    linker: &mut Linker<Context>,
    name: &str,
    ty: &FuncType,
) -> Result<(), wasmi::Error> {
    if ty.results() != [ValType::I32] {
        return Ok(());
    }
    // Runtimes enumerate preopened directories until they get `EBADF`.
    let errno = if name.starts_with("fd_") { EBADF } else { ENOSYS };
    linker.func_new(MODULE, name, ty.clone(), move |guest, _, results| {
        results[0] = Val::I32(errno);
        host_call(guest, |_, _| Ok(()))
    })?;
    Ok(())
}

pub(super) fn define(linker: &mut Linker<Context>) -> Result<(), wasmi::Error> {
    type Guest<'a> = Caller<'a, Context>;
    for name in ["args_sizes_get", "environ_sizes_get"] {
        linker.func_wrap(MODULE, name, |guest: Guest<'_>, count: u32, bytes: u32| {
            succeed(guest, |memory| memory.write(count, &[0; 4]).and_then(|()| memory.write(bytes, &[0; 4])))
        })?;
    }
    for name in ["args_get", "environ_get"] {
        linker.func_wrap(MODULE, name, |guest: Guest<'_>, _: u32, _: u32| succeed(guest, |_| Ok(())))?;
    }
    linker.func_wrap(MODULE, "sched_yield", |guest: Guest<'_>| succeed(guest, |_| Ok(())))?;
    linker.func_wrap(MODULE, "poll_oneoff", |guest: Guest<'_>, _: u32, _: u32, _: u32, events: u32| {
        succeed(guest, |memory| memory.write(events, &[0; 4]))
    })?;
    linker.func_wrap(MODULE, "clock_res_get", |guest: Guest<'_>, _: u32, ptr: u32| {
        succeed(guest, |memory| memory.write(ptr, &1_u64.to_le_bytes()))
    })?;
    linker.func_wrap(MODULE, "clock_time_get", |guest: Guest<'_>, clock: u32, _: u64, ptr: u32| {
        succeed(guest, |memory| memory.write(ptr, &nanoseconds(clock).to_le_bytes()))
    })?;
    linker.func_wrap(MODULE, "random_get", |guest: Guest<'_>, ptr: u32, len: u32| {
        succeed(guest, |memory| memory.slice(ptr, len as usize).map(rand::fill))
    })?;
    linker.func_wrap(
        MODULE,
        "fd_write",
        |guest: Guest<'_>, fd: u32, vectors: u32, count: u32, written: u32| {
            host_call(guest, |context, memory| write(context, memory, fd, vectors, count, written))
        },
    )?;
    linker.func_wrap(MODULE, "proc_exit", |guest: Guest<'_>, code: i32| {
        host_call::<()>(guest, |_, _| Err(Fault::Trap(format!("the module exited with code {code}"))))
    })?;
    Ok(())
}

fn succeed(
    guest: Caller<'_, Context>,
    body: impl FnOnce(&mut GuestMemory<'_>) -> Result<(), Fault>,
) -> Result<i32, wasmi::Error> {
    host_call(guest, |_, memory| body(memory).map(|()| SUCCESS))
}

fn nanoseconds(clock: u32) -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    match clock {
        CLOCK_REALTIME => unix_time().as_nanos() as u64,
        // Go's runtime aborts if the monotonic clock reads zero.
        _ => START.elapsed().as_nanos() as u64 + 1,
    }
}

fn write(
    context: &mut Context,
    memory: &mut GuestMemory<'_>,
    fd: u32,
    vectors: u32,
    count: u32,
    written: u32,
) -> Result<i32, Fault> {
    let level = match fd {
        1 => LogLevel::Info,
        2 => LogLevel::Warning,
        _ => return Ok(EBADF),
    };
    if count > IOV_MAX {
        return Ok(EINVAL);
    }
    let mut total: u32 = 0;
    for vector in memory.read(vectors, count * 8)?.to_vec().as_chunks::<8>().0 {
        let vector = u64::from_le_bytes(*vector);
        let len = (vector >> 32) as u32;
        context.log.write(level, memory.read(vector as u32, len)?);
        total = total.saturating_add(len);
        // Fuel is charged afterwards, so one call must not do unbounded work. Callers retry short writes.
        if total >= 1 << 16 {
            break;
        }
    }
    memory.write(written, &total.to_le_bytes())?;
    Ok(SUCCESS)
}
