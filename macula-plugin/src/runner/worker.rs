//! The event loop of a running plugin.
//!
//! Each step runs the guest, publishes its outputs, saves its state and progress, and only then acknowledges its
//! inputs. If a crash interrupts a durable step, the step runs again from the same state. Its outputs then have the
//! same ids, so subscribers discard the copies.

use std::rc::Rc;
use std::time::Duration;

use macula::Name;
use macula::authorization::Right;
use macula::plugin::PluginSpec;
use macula::pubsub::batch_wakeups;
use tokio::task::yield_now;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::checkpoint::Checkpoint;
use super::executor::Executor;
use super::leadership::Leadership;
use super::outlet::{Batch, Outlet};
use super::procedures::{PendingCall, Procedures};
use super::progress::Claim;
use super::source::{Incoming, Source};
use super::throttle::Throttle;
use super::{Failure, Launch, Plugin, can_swap, or_pending, sleep_until_some, validator};
use crate::bindings::Bindings;
use crate::sandbox::{Guest, GuestState, Module};

/// Maximum time for which messages are processed before their outputs are published.
const BATCH_TIME: Duration = Duration::from_millis(10);

/// Maximum age of an unsaved change to the state of a plugin that is not durable.
const SAVE_DELAY: Duration = Duration::from_secs(10);

/// Interval at which an idle plugin checks the policy, and a leader looks for standbys that are behind.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// Interval at which a standby with unprocessed messages reads the leader's progress.
const STANDBY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Worker {
    plugin: Rc<Plugin>,
    launch: Launch,
    bindings: Bindings,
    started: Instant,
    executor: Executor,
    source: Source,
    throttle: Throttle<Claimed>,
    procedures: Procedures,
    outlet: Outlet,
    checkpoint: Checkpoint,
    /// Set if the plugin runs on one node at a time.
    leadership: Option<Leadership>,
    timer: Option<Interval>,
    review: Interval,
    /// The policy generation under which the bindings were last checked.
    policy_generation: u64,
    /// The time until which no messages or ticks are processed.
    resume_at: Option<Instant>,
    /// Whether the last tick has trapped, so that ticks are skipped while the throttle's budget is used up.
    has_tick_trapped: bool,
    save_at: Option<Instant>,
}

/// A message that has left the source and has yet to be processed.
struct Claimed {
    topic: Name,
    message: Incoming,
    /// Set for a durable message.
    claim: Option<Claim>,
}

pub(super) enum Event {
    Messages(Result<(), Failure>),
    Call(PendingCall),
    Tick,
    Election,
    Resume,
    Save,
    Review,
}

impl Worker {
    pub(super) async fn start(plugin: Rc<Plugin>, launch: Launch) -> Result<Self, Failure> {
        let spec = &launch.version.release.spec;
        let policy_generation = plugin.node.operator().policy_generation();
        let (checkpoint, state) = Checkpoint::open(&plugin, spec)?;
        let (bindings, guest) = instantiate(&plugin, &launch, state)?;
        let leadership = match spec.single {
            true => Some(Leadership::open(&plugin, &launch.version.signer).await?),
            false => None,
        };
        let mut worker = Self {
            executor: Executor::new(plugin.clone(), guest, spec),
            source: Source::new(&plugin, spec),
            throttle: Throttle::new(Instant::now()),
            procedures: Procedures::new(),
            outlet: Outlet::new(plugin.clone(), spec),
            checkpoint,
            leadership,
            timer: None,
            review: timer(REVIEW_INTERVAL),
            policy_generation,
            resume_at: None,
            has_tick_trapped: false,
            save_at: None,
            started: Instant::now(),
            bindings: Bindings::default(),
            plugin,
            launch,
        };
        worker.bind(bindings).await?;
        // A candidate campaigns last, so that it has every message from the start of its term.
        if let Some(leadership) = &worker.leadership {
            leadership.campaign().await?;
        }
        worker.plugin.monitor.set_standby(!worker.is_active());
        Ok(worker)
    }

    /// Replaces the module and its options between two steps. After an error, the old ones keep running.
    pub(super) async fn swap(&mut self, launch: Launch) -> Result<(), Failure> {
        if !can_swap(self.spec(), &launch.version.release.spec) {
            return Err(Failure::Refused(
                "it changes `--durable`, `--local` or `--single`: remove the plugin first".into(),
            ));
        }
        let (bindings, guest) =
            instantiate(&self.plugin, &launch, self.executor.with_state(|state| state.clone()))?;
        self.bind(bindings).await?;
        self.executor.replace(guest);
        self.launch = launch;
        self.throttle.refill(Instant::now());
        self.resume_at = None;
        Ok(())
    }

    /// Connects the inputs. New ones are added before old ones are removed, so that no message is missed.
    async fn bind(&mut self, bindings: Bindings) -> Result<(), Failure> {
        let is_active = self.is_active();
        let registered =
            self.procedures.register(&self.plugin, if is_active { &bindings.serve } else { &[] }).await?;
        let patterns = if is_active || self.spec().durable { &bindings.on[..] } else { &[] };
        if self.source.subscribe(&self.plugin, patterns).await? {
            self.checkpoint.progress.interrupt();
            self.return_held();
        }
        self.procedures.commit(registered);
        if bindings.every != self.bindings.every {
            self.timer = bindings.every.map(timer);
        }
        validator::bind(&self.plugin, &self.executor.guest, &bindings.validate);
        self.bindings = bindings;
        Ok(())
    }

    /// Lets a durable subscription deliver the held messages again, and those that follow them.
    fn return_held(&mut self) {
        if self.spec().durable && self.throttle.clear() > 0 {
            self.source.rewind();
            self.checkpoint.progress.interrupt();
        }
    }

    pub(super) const fn launch(&self) -> &Launch {
        &self.launch
    }

    pub(super) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    const fn spec(&self) -> &PluginSpec {
        &self.launch.version.release.spec
    }

    fn is_active(&self) -> bool {
        self.leadership.as_ref().is_none_or(Leadership::is_leading)
    }

    /// Waits for the next event. Cancel-safe.
    pub(super) async fn next_event(&mut self) -> Event {
        let is_paused = self.resume_at.is_some();
        let takes_messages =
            !is_paused && !self.throttle.is_overfull() && (self.is_active() || self.spec().durable);
        let is_running = !is_paused && self.is_active();
        let held_due_at = self.throttle.due_at(Instant::now());
        tokio::select! {
            ready = self.source.ready(&self.plugin), if takes_messages => Event::Messages(ready),
            () = sleep_until_some(held_due_at), if is_running => Event::Messages(Ok(())),
            call = self.procedures.next() => Event::Call(call),
            _ = or_pending(self.timer.as_mut().map(Interval::tick)), if is_running => Event::Tick,
            () = or_pending(self.leadership.as_mut().map(Leadership::changed)) => Event::Election,
            () = sleep_until_some(self.resume_at) => Event::Resume,
            () = sleep_until_some(self.save_at) => Event::Save,
            _ = self.review.tick() => Event::Review,
        }
    }

    pub(super) async fn handle(&mut self, event: Event) -> Result<(), Failure> {
        let generation = self.plugin.node.operator().policy_generation();
        if std::mem::replace(&mut self.policy_generation, generation) != generation {
            self.plugin.check_rights(self.spec())?;
        }
        match event {
            Event::Messages(Err(failure)) => return Err(failure),
            Event::Messages(Ok(())) if self.is_active() => self.process_messages().await?,
            Event::Messages(Ok(())) => self.follow_leader().await?,
            Event::Call(call) if self.is_active() => self.answer(call).await?,
            Event::Tick if self.is_active() => self.tick().await?,
            Event::Call(_) | Event::Tick => {}
            Event::Election => self.follow_election().await?,
            Event::Resume => self.resume_at = None,
            Event::Save => self.save_or_postpone().await,
            Event::Review => {
                if let Some(leadership) = &mut self.leadership {
                    leadership.review(self.source.is_empty()).await?;
                }
            }
        }
        // Lets validations in.
        yield_now().await;
        Ok(())
    }

    async fn process_messages(&mut self) -> Result<(), Failure> {
        let deadline = std::time::Instant::now() + BATCH_TIME;
        let mut batch = Batch::default();
        let mut receipts = Vec::new();
        let mut outcome = Ok(());
        while let Some(mut next) = self.next_message(&mut receipts) {
            let is_readable = self.may_read(&next.topic);
            // The plugin may just have lost the whole pattern, and then its backlog must stay.
            if !is_readable && let Err(failure) = self.plugin.check_rights(self.spec()) {
                outcome = Err(failure);
                break;
            }
            receipts.extend(next.message.receipt.take());
            next.claim.iter().for_each(|claim| self.checkpoint.progress.complete(claim));
            match is_readable {
                _ if self.executor.is_own_output(&next.message) => {}
                true => self.run_message(next, &mut batch),
                false => self.plugin.monitor.skip_denied(&next.topic),
            }
            if batch.is_full() || self.resume_at.is_some() || std::time::Instant::now() > deadline {
                break;
            }
        }
        self.finish(batch, false).await?;
        receipts.into_iter().for_each(|mut it| it.acknowledge());
        outcome
    }

    /// Returns the next message that the throttle lets pass. Adds those that were processed earlier to `receipts`.
    fn next_message(&mut self, receipts: &mut Vec<macula::Message>) -> Option<Claimed> {
        let now = Instant::now();
        let mut next = self.throttle.release(now);
        while next.is_none() && !self.throttle.is_overfull() {
            let message = self.source.pop()?;
            let progress = &mut self.checkpoint.progress;
            if message.follows_gap {
                progress.interrupt();
            }
            let claim = message.position.and_then(|position| progress.claim(position));
            let is_new = claim.is_some() || message.position.is_none();
            let Some(topic) = message.input.topic.clone().filter(|_| is_new) else {
                receipts.extend(message.receipt);
                continue;
            };
            let bytes = message.size();
            next = self.throttle.admit(&topic.clone(), Claimed { topic, message, claim }, bytes, now);
            // A durable plugin loses nothing, so it stops reading instead.
            if !self.spec().durable && self.throttle.is_overfull() {
                self.plugin
                    .monitor
                    .drop_messages(self.throttle.shed(), "because the plugin keeps trapping on their topic");
            }
        }
        next
    }

    fn may_read(&self, topic: &Name) -> bool {
        self.plugin.allows(Right::Subscribe, topic.as_str())
            && (!self.spec().durable || self.plugin.allows(Right::Durable, topic.as_str()))
    }

    fn run_message(&mut self, claimed: Claimed, batch: &mut Batch) {
        let Claimed { topic, message, .. } = claimed;
        self.executor.message(message, self.bindings.errors.as_ref(), batch);
        match self.executor.take_trap() {
            Some(took) => self.resume_at = self.throttle.trapped(topic, took, Instant::now()),
            None => self.throttle.passed(&topic),
        }
    }

    async fn answer(&mut self, call: PendingCall) -> Result<(), Failure> {
        let Some(input) = call.input() else { return Ok(()) };
        let mut batch = Batch::default();
        let reply = self.executor.call(input, &mut batch);
        self.finish(batch, true).await?;
        call.reply(reply);
        Ok(())
    }

    async fn tick(&mut self) -> Result<(), Failure> {
        if self.has_tick_trapped && self.throttle.exhausted_until(Instant::now()).is_some() {
            return Ok(());
        }
        let mut batch = Batch::default();
        self.executor.tick(&mut batch);
        let trap = self.executor.take_trap();
        trap.into_iter().for_each(|took| self.throttle.charge(took, Instant::now()));
        self.has_tick_trapped = trap.is_some();
        self.finish(batch, false).await
    }

    /// Publishes a step's outputs, and saves its changes now if `must_save` is set or the plugin's mode needs it.
    async fn finish(&mut self, batch: Batch, must_save: bool) -> Result<(), Failure> {
        batch_wakeups(self.outlet.publish(batch)).await?;
        if self.spec().durable || self.spec().single {
            return self.save().await;
        }
        if must_save {
            self.save_or_postpone().await;
        } else if self.executor.with_state(|state| state.has_unsaved_changes()) {
            self.save_at.get_or_insert_with(|| Instant::now() + SAVE_DELAY);
        }
        Ok(())
    }

    async fn save(&mut self) -> Result<(), Failure> {
        self.save_at = None;
        let Some(record) = self.executor.with_state(|state| self.checkpoint.next_record(state)) else {
            return Ok(());
        };
        self.checkpoint.append(record).await
    }

    /// Saves the state of a plugin that keeps running if the disk fails.
    async fn save_or_postpone(&mut self) {
        if let Err(failure) = self.save().await {
            self.plugin.monitor.error("storage", format_args!("cannot save the state: {failure}"));
            self.save_at = Some(Instant::now() + SAVE_DELAY);
        }
    }

    async fn follow_election(&mut self) -> Result<(), Failure> {
        // Another node may process them, or has done so.
        self.return_held();
        let Some(leadership) = &mut self.leadership else { return Ok(()) };
        if let Some(token) = leadership.begin_term() {
            let state = self.checkpoint.take_over(token).await?;
            self.executor.restart_with(state);
            self.resume_at = None;
        }
        self.bind(self.bindings.clone()).await?;
        self.plugin.monitor.set_standby(!self.is_active());
        Ok(())
    }

    /// Discards the messages that a leader has processed.
    async fn follow_leader(&mut self) -> Result<(), Failure> {
        let mut has_advanced = self.discard_processed();
        // If the group is unreachable, the messages just wait.
        if !self.source.is_empty() && self.checkpoint.catch_up().await.is_ok() {
            has_advanced |= self.discard_processed();
        }
        let is_waiting = !self.source.is_empty();
        self.resume_at = is_waiting.then(|| Instant::now() + STANDBY_INTERVAL);
        match &mut self.leadership {
            Some(leadership) => leadership.set_stalled(is_waiting && !has_advanced).await,
            None => Ok(()),
        }
    }

    fn discard_processed(&mut self) -> bool {
        let progress = &self.checkpoint.progress;
        self.source.discard_while(|message| {
            self.executor.is_own_output(message)
                || message.position.is_some_and(|position| progress.contains(position))
        })
    }

    /// Processes the live messages that are still queued.
    pub(super) async fn drain(&mut self) {
        while self.is_active() && self.source.take_remaining() {
            if self.process_messages().await.is_err() {
                return;
            }
        }
    }

    pub(super) async fn close(mut self) {
        self.plugin.monitor.set_validator(None);
        self.source.close(&self.plugin, self.throttle.clear());
        // In the other modes, unsaved changes belong to a step that was interrupted.
        if !self.spec().durable && !self.spec().single {
            self.save_or_postpone().await;
        }
    }
}

/// Starts a version's module with `state`, after checking its options and rights.
fn instantiate(plugin: &Plugin, launch: &Launch, state: GuestState) -> Result<(Bindings, Guest), Failure> {
    let release = &launch.version.release;
    let bindings = Bindings::parse(&release.spec).map_err(Failure::Refused)?;
    plugin.check_rights(&release.spec)?;
    let module = Module::compile(&plugin.storage.read_module(&release.module)?, &launch.limits)?;
    bindings.check_handlers(&module)?;
    let mut guest = Guest::new(module, launch.limits, launch.environment.clone());
    *guest.state() = state;
    let started = guest.start();
    plugin.monitor.append(guest.take_log());
    started?;
    Ok((bindings, guest))
}

fn timer(period: Duration) -> Interval {
    let mut timer = interval_at(Instant::now() + period, period);
    timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
    timer
}
