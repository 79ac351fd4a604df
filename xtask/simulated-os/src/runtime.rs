//! Runs a simulation and its machines in turns.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::mem::ManuallyDrop;
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::task::Poll;
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::{Instant, sleep_until};

use crate::environment::{self, MONOTONIC, Monotonic};
use crate::executor;
use crate::heap::{self, HeapAccount};

/// Unoptimised futures of whole nodes are large.
const STACK_BYTES: usize = 16 << 20;

thread_local! {
    static TURN: Cell<Duration> = const { Cell::new(Duration::from_millis(10)) };
    static MACHINES: RefCell<Vec<Weak<Machine>>> = const { RefCell::new(Vec::new()) };
}

/// A runtime with its own wall clock, and without sockets. Dropping it freezes its tasks, as SIGKILL would.
pub struct Machine {
    runtime: ManuallyDrop<Runtime>,
    handle: &'static Handle,
    heap_account: Cell<Option<HeapAccount>>,
    clock_error_ms: Cell<i64>,
}

/// Runs a simulation. Tasks that are left at its end are never polled or dropped.
///
/// # Panics
/// If the process has already run one, because libraries keep random state in statics.
pub fn run<F: Future<Output: Send>>(seed: u64, simulation: impl FnOnce() -> F + Send) -> F::Output {
    environment::start(seed);
    // The calling thread may have drawn the keys of its hash maps already.
    thread::scope(|scope| {
        let thread =
            thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, || block_on(simulation()));
        thread
            .expect("the thread should start")
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

impl Machine {
    /// Sets the simulated time for which one machine runs before the next, 10 ms by default. A round trip takes about this long.
    pub fn set_turn(length: Duration) {
        TURN.set(length);
    }

    /// Adds a machine to the [running](run) simulation.
    pub fn boot() -> Rc<Self> {
        let runtime = executor::build(&mut Builder::new_current_thread(), Monotonic::SimulatedInTasks);
        let machine = Rc::new(Self {
            handle: Box::leak(Box::new(runtime.handle().clone())),
            runtime: ManuallyDrop::new(runtime),
            heap_account: Cell::new(None),
            clock_error_ms: Cell::new(0),
        });
        MACHINES.with_borrow_mut(|machines| machines.push(Rc::downgrade(&machine)));
        machine
    }

    /// Returns the runtime on which to spawn the machine's tasks.
    pub fn runtime(&self) -> &'static Handle {
        self.handle
    }

    /// Drops the machine's tasks instead of freezing them, which runs their destructors and frees their memory and files.
    ///
    /// # Panics
    /// If there is another reference to the machine.
    pub fn free(self: Rc<Self>) {
        let machine = Rc::into_inner(self).expect("this is the only reference");
        ManuallyDrop::into_inner(machine.runtime).shutdown_background();
    }

    /// Sets the account that counts the machine's allocations from now on.
    pub fn set_heap_account(&self, account: Option<HeapAccount>) {
        self.heap_account.set(account);
    }

    /// Sets how far the wall clock is ahead. It stops at the Unix epoch.
    pub fn set_clock_error(&self, millis: i64) {
        self.clock_error_ms.set(millis);
    }

    fn run_until(&self, end: Instant) {
        environment::set_clock_error(self.clock_error_ms.get());
        MONOTONIC.set(Monotonic::Simulated);
        heap::set_current(self.heap_account.get());
        self.runtime.block_on(async {
            executor::update_clocks();
            sleep_until(end).await;
        });
        heap::set_current(None);
        MONOTONIC.set(Monotonic::Real);
        environment::set_clock_error(0);
    }
}

fn block_on<F: Future>(simulation: F) -> F::Output {
    let runtime =
        ManuallyDrop::new(executor::build(Builder::new_current_thread().enable_all(), Monotonic::Real));
    let mut simulation = pin!(simulation);
    loop {
        match runtime.block_on(take_turn(simulation.as_mut())) {
            ControlFlow::Break(output) => return output,
            ControlFlow::Continue(end) => run_machines(end),
        }
    }
}

/// Returns the simulation's output, or the time at which its turn ended. Without machines, a turn never ends.
async fn take_turn<F: Future>(mut simulation: Pin<&mut F>) -> ControlFlow<F::Output, Instant> {
    executor::update_clocks();
    let mut turn = pin!(tokio::time::sleep(TURN.get()));
    poll_fn(|context| match simulation.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(ControlFlow::Break(output)),
        Poll::Pending if MACHINES.with_borrow(Vec::is_empty) => Poll::Pending,
        Poll::Pending => turn.as_mut().poll(context).map(|()| ControlFlow::Continue(Instant::now())),
    })
    .await
}

fn run_machines(end: Instant) {
    MACHINES.with_borrow_mut(|machines| {
        machines.retain(|machine| machine.upgrade().inspect(|machine| machine.run_until(end)).is_some());
    });
}
