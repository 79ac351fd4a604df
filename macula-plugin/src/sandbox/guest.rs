//! An instance of a module, which is replaced after each trap.

use std::fmt;

use macula::plugin::LogLine;
use macula::pubsub::PublicationTime;
use wasmi::errors::{ErrorKind, InstantiationError, MemoryError};
use wasmi::{Store, TrapCode, TypedFunc};

use super::context::{Context, HostFault, Invocation};
use super::module::missing;
use super::{Environment, Fault, GuestState, Handler, Input, Limits, Module, Outcome};

type Export = TypedFunc<(), i32>;

/// Payload size above which a handler's fuel grows in proportion. Parsing JSON can take 600 units per byte.
const FUEL_STEP_BYTES: u64 = 64 * 1024;

/// Maximum factor by which the fuel grows, which bounds the duration of an endless loop.
const FUEL_STEPS_MAX: u64 = 16;

/// A module together with its instance, state and log.
pub struct Guest {
    module: Module,
    store: Store<Context>,
    /// The instance's exports, in the order of [`Handler::ALL`]. `None` while there is no instance.
    handlers: Option<[Option<Export>; 4]>,
    /// The fuel with which the current or last handler began.
    fuel: u64,
}

impl Guest {
    /// Creates a guest with an empty state. It has no instance until it is started.
    pub fn new(module: Module, limits: Limits, environment: Environment) -> Self {
        let store = new_store(&module, Context::new(limits, environment));
        Self { module, store, handlers: None, fuel: 0 }
    }

    /// Instantiates the module and runs `on_start`, unless there is an instance already.
    ///
    /// # Errors
    /// Any [`Fault`] of the module's start-up code.
    pub fn start(&mut self) -> Result<(), Fault> {
        if self.handlers.is_some() {
            return Ok(());
        }
        self.begin(Invocation::new(Input::default(), false));
        let result = self.instantiate();
        self.store.data_mut().log.flush();
        result.and_then(|status| self.check_status(status)).inspect_err(|_| self.discard_instance())
    }

    /// Runs a handler, after starting an instance if there is none.
    ///
    /// # Errors
    /// A [`Fault`], in which case the state is unchanged.
    pub fn run(&mut self, handler: Handler, input: Input) -> Result<Outcome, Fault> {
        self.run_at(handler, input, None)
    }

    /// Like [`run`](Self::run), for a message that may have a time of publication.
    ///
    /// # Errors
    /// As for [`run`](Self::run).
    pub fn run_at(
        &mut self,
        handler: Handler,
        input: Input,
        time: Option<PublicationTime>,
    ) -> Result<Outcome, Fault> {
        self.start()?;
        let export = self.handlers.and_then(|handlers| handlers[handler as usize]);
        let export = export.ok_or_else(|| missing(handler))?;
        self.begin(Invocation { time, ..Invocation::new(input, handler != Handler::Validate) });
        let result = export.call(&mut self.store, ());
        self.store.data_mut().log.flush();
        let result = match result {
            Ok(status) => self.check_status(status),
            Err(error) => {
                let fault = self.to_fault(&error);
                self.discard_instance();
                Err(fault)
            }
        };
        let fuel_left = self.store.get_fuel().unwrap_or(0);
        let context = self.store.data_mut();
        let invocation = std::mem::take(&mut context.invocation);
        result.inspect_err(|_| context.state.roll_back())?;
        context.state.commit();
        Ok(Outcome {
            outputs: invocation.outputs,
            reply: (handler == Handler::Call).then(|| invocation.next.payload.unwrap_or_default()),
            fuel: self.fuel - fuel_left,
        })
    }

    /// Returns the lines that the guest has logged since the last call.
    pub fn take_log(&mut self) -> Vec<LogLine> {
        self.store.data_mut().log.take()
    }

    pub(crate) fn state(&mut self) -> &mut GuestState {
        &mut self.store.data_mut().state
    }

    /// Frees the instance and its memory. The next handler starts a new one.
    pub(crate) fn discard_instance(&mut self) {
        let old = self.store.data_mut();
        let mut context = Context::new(old.limits, std::mem::take(&mut old.environment));
        std::mem::swap(&mut context.state, &mut old.state);
        std::mem::swap(&mut context.log, &mut old.log);
        self.store = new_store(&self.module, context);
        self.handlers = None;
    }

    fn begin(&mut self, invocation: Invocation) {
        let context = self.store.data_mut();
        let bytes = invocation.input.payload.bytes.len() as u64;
        let bytes = bytes.clamp(FUEL_STEP_BYTES, FUEL_STEPS_MAX * FUEL_STEP_BYTES);
        self.fuel = context.limits.fuel_max.saturating_mul(bytes) / FUEL_STEP_BYTES;
        context.invocation = invocation;
        self.store.set_fuel(self.fuel).expect("the engine meters fuel");
    }

    /// Creates the instance, and returns the status of `on_start`.
    fn instantiate(&mut self) -> Result<i32, Fault> {
        let mut run = || {
            let store = &mut self.store;
            let instance = self.module.linker.instantiate_and_start(&mut *store, &self.module.inner)?;
            store.data_mut().memory = instance.get_memory(&*store, "memory");
            if let Some(initialize) = instance.get_func(&*store, "_initialize") {
                initialize.typed::<(), ()>(&*store)?.call(&mut *store, ())?;
            }
            self.handlers =
                Some(Handler::ALL.map(|handler| instance.get_typed_func(&*store, handler.export()).ok()));
            let on_start: Option<Export> = instance.get_typed_func(&*store, "on_start").ok();
            on_start.map_or(Ok(0), |on_start| on_start.call(store, ()))
        };
        run().map_err(|error| self.to_fault(&error))
    }

    fn check_status(&mut self, status: i32) -> Result<(), Fault> {
        if status == 0 {
            return Ok(());
        }
        let text = self.store.data_mut().invocation.error.take();
        Err(Fault::Returned(text.unwrap_or_else(|| format!("the handler returned {status}"))))
    }

    fn to_fault(&self, error: &wasmi::Error) -> Fault {
        let Context { limits, invocation, .. } = self.store.data();
        if let Some(HostFault(fault)) = error.downcast_ref() {
            return fault.clone();
        }
        match (error.as_trap_code(), error.kind()) {
            (Some(TrapCode::OutOfFuel), _) => Fault::Fuel(self.fuel),
            (Some(TrapCode::GrowthOperationLimited), _)
            | (
                _,
                ErrorKind::Instantiation(InstantiationError::FailedToInstantiateMemory(
                    MemoryError::ResourceLimiterDeniedAllocation,
                )),
            ) => Fault::Memory(limits.memory_bytes_max),
            (None, ErrorKind::Instantiation(_) | ErrorKind::Linker(_) | ErrorKind::Func(_)) => {
                Fault::Module(format!("the module cannot be instantiated: {error}"))
            }
            _ => Fault::Trap(invocation.error.clone().unwrap_or_else(|| error.to_string())),
        }
    }
}

fn new_store(module: &Module, context: Context) -> Store<Context> {
    let mut store = Store::new(module.inner.engine(), context);
    store.limiter(|context| &mut context.store_limits);
    store
}

impl fmt::Debug for Guest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guest").field("has_instance", &self.handlers.is_some()).finish_non_exhaustive()
    }
}
