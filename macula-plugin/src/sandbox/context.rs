//! The data that host functions work on, and their checked access to the guest's memory.

use macula::Name;
use macula::pubsub::{Payload, PublicationTime};
use wasmi::errors::HostError;
use wasmi::{Caller, Memory, StoreLimits, StoreLimitsBuilder, TrapCode};

use super::log::GuestLog;
use super::{Environment, Fault, GuestState, Input, Limits, Output};

const CALL_FUEL: u64 = 50;
const BYTES_PER_FUEL: usize = 8;

const TABLES_MAX: usize = 4;
const TABLE_ELEMENTS_MAX: usize = 100_000;

/// The host's data for one instance.
pub(super) struct Context {
    pub(super) limits: Limits,
    pub(super) store_limits: StoreLimits,
    pub(super) environment: Environment,
    pub(super) state: GuestState,
    pub(super) log: GuestLog,
    /// `None` until the module's start function has returned.
    pub(super) memory: Option<Memory>,
    pub(super) invocation: Invocation,
    /// The topic that was last set, which saves parsing it again.
    pub(super) last_topic: Option<Name>,
}

/// The input and the pending effects of one handler.
#[derive(Default)]
pub(super) struct Invocation {
    pub(super) input: Input,
    pub(super) time: Option<PublicationTime>,
    /// Whether the handler may emit messages and change the state.
    pub(super) has_effects: bool,
    pub(super) next: NextOutput,
    pub(super) outputs: Vec<Output>,
    pub(super) output_bytes: usize,
    pub(super) error: Option<String>,
}

/// The output that the guest is assembling.
#[derive(Default)]
pub(super) struct NextOutput {
    pub(super) topic: Option<Name>,
    pub(super) payload: Option<Payload>,
    pub(super) retain: bool,
}

/// A fault that a host function has detected.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct HostFault(pub(super) Fault);

impl HostError for HostFault {}

impl Context {
    pub(super) fn new(limits: Limits, environment: Environment) -> Self {
        let store_limits = StoreLimitsBuilder::new()
            .memory_size(limits.memory_bytes_max)
            .tables(TABLES_MAX)
            .table_elements(TABLE_ELEMENTS_MAX)
            // Guests report a failed allocation poorly, if at all.
            .trap_on_grow_failure(true)
            .build();
        Self {
            limits,
            store_limits,
            environment,
            state: GuestState::default(),
            log: GuestLog::default(),
            memory: None,
            invocation: Invocation::default(),
            last_topic: None,
        }
    }
}

impl Invocation {
    pub(super) fn new(input: Input, has_effects: bool) -> Self {
        Self { input, has_effects, ..Self::default() }
    }
}

/// The guest's memory during a host function. It counts the bytes that are accessed.
pub(super) struct GuestMemory<'a> {
    bytes: &'a mut [u8],
    accessed: usize,
}

impl GuestMemory<'_> {
    pub(super) fn read(&mut self, ptr: u32, len: u32) -> Result<&[u8], Fault> {
        self.slice(ptr, len as usize).map(|bytes| &*bytes)
    }

    pub(super) fn write(&mut self, ptr: u32, value: &[u8]) -> Result<(), Fault> {
        self.slice(ptr, value.len())?.copy_from_slice(value);
        Ok(())
    }

    pub(super) fn slice(&mut self, ptr: u32, len: usize) -> Result<&mut [u8], Fault> {
        self.accessed = self.accessed.saturating_add(len);
        let size = self.bytes.len();
        let slice = self.bytes.get_mut(ptr as usize..).and_then(|rest| rest.get_mut(..len));
        slice.ok_or_else(|| {
            Fault::Trap(format!(
                "invalid pointer: {len} bytes at {ptr} are outside the memory of {size} bytes"
            ))
        })
    }

    /// Charges fuel for work that does not touch the memory, as if it had accessed `bytes`.
    pub(super) const fn charge(&mut self, bytes: usize) {
        self.accessed = self.accessed.saturating_add(bytes);
    }
}

/// Runs the body of a host function, and charges its fuel.
pub(super) fn host_call<T>(
    mut caller: Caller<'_, Context>,
    body: impl FnOnce(&mut Context, &mut GuestMemory<'_>) -> Result<T, Fault>,
) -> Result<T, wasmi::Error> {
    let memory = caller.data().memory.or_else(|| caller.get_export("memory")?.into_memory());
    let memory = memory.ok_or(TrapCode::MemoryOutOfBounds)?;
    let (bytes, context) = memory.data_and_store_mut(&mut caller);
    let mut memory = GuestMemory { bytes, accessed: 0 };
    let value = body(context, &mut memory).map_err(|fault| wasmi::Error::host(HostFault(fault)))?;
    let cost = CALL_FUEL + (memory.accessed / BYTES_PER_FUEL) as u64;
    let fuel = caller.get_fuel()?.checked_sub(cost).ok_or(TrapCode::OutOfFuel)?;
    caller.set_fuel(fuel)?;
    Ok(value)
}
