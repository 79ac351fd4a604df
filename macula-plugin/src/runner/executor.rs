//! Passes inputs to the guest, and turns its results into outputs, counts and log lines.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use macula::Name;
use macula::plugin::{LogLevel, PluginSpec};
use macula::pubsub::spelling::readable;
use macula::pubsub::{Headers, MESSAGE_ID, Payload, PublicationTime};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::Plugin;
use super::outlet::Batch;
use super::progress::Position;
use super::source::Incoming;
use crate::failure_detector::Activity;
use crate::monitor::Monitor;
use crate::sandbox::{Fault, Guest, GuestState, Handler, Input, Outcome, Output, PATH_HEADER};

/// Maximum number of plugins through which a message may pass.
const PATH_MAX: usize = 8;

pub(super) struct Executor {
    plugin: Rc<Plugin>,
    /// Shared with the validator, which runs while the worker waits.
    pub(super) guest: Rc<RefCell<Guest>>,
    /// The headers of an output that has none of its own and no earlier plugin on its path.
    own_headers: Headers,
    /// The part of an output's id that does not depend on its input.
    id_prefix: Sha256,
    /// The duration of the last handler, if it has trapped.
    trap: Option<Duration>,
}

impl Executor {
    pub(super) fn new(plugin: Rc<Plugin>, guest: Guest, spec: &PluginSpec) -> Self {
        let name = &plugin.monitor.name;
        // Nodes that each run the plugin produce distinct outputs, and nodes that take turns produce the same.
        let node = if spec.single { String::new() } else { plugin.node.node_id().to_string() };
        Self {
            guest: Rc::new(RefCell::new(guest)),
            own_headers: Payload::default().header(PATH_HEADER, name.clone()).headers,
            id_prefix: Sha256::new_with_prefix(format!("{name} {} {node} ", plugin.incarnation)),
            trap: None,
            plugin,
        }
    }

    pub(super) fn replace(&self, guest: Guest) {
        self.guest.replace(guest);
    }

    /// Continues with another node's state, in a new instance.
    pub(super) fn restart_with(&self, state: GuestState) {
        let mut guest = self.guest.borrow_mut();
        guest.discard_instance();
        *guest.state() = state;
    }

    pub(super) fn with_state<T>(&self, access: impl FnOnce(&mut GuestState) -> T) -> T {
        access(self.guest.borrow_mut().state())
    }

    /// Returns the time that the last input has taken, if it has trapped or exceeded a limit.
    pub(super) const fn take_trap(&mut self) -> Option<Duration> {
        self.trap.take()
    }

    pub(super) fn is_own_output(&self, message: &Incoming) -> bool {
        let path = message.input.payload.headers.get(PATH_HEADER);
        path.and_then(|path| path.rsplit(|byte| *byte == b',').next())
            == Some(self.plugin.monitor.name.as_bytes())
    }

    pub(super) fn message(&mut self, message: Incoming, errors: Option<&Name>, batch: &mut Batch) {
        let Incoming { input, is_acknowledged, position, time, .. } = message;
        let path = match self.extend_path(&input) {
            Ok(path) => path,
            Err(problem) => return self.plugin.monitor.error("loop", problem),
        };
        let original = errors.map(|errors| (errors, input.clone()));
        let outputs = match self.run(Handler::Message, input, time) {
            Ok(outcome) => outcome.outputs,
            Err(fault) => {
                original.map(|(errors, input)| failed_input(errors, input, &fault)).into_iter().collect()
            }
        };
        for (index, mut output) in outputs.into_iter().enumerate() {
            output.payload = self.with_path(output.payload, path.as_deref());
            if let Some(position) = position.filter(|_| output.payload.headers.get(MESSAGE_ID).is_none()) {
                output.payload = output.payload.id(&self.output_id(position, index));
            }
            // The output of a live message gets a time of its own, which can still be corrected.
            batch.push(output, is_acknowledged, position.and(time));
        }
    }

    pub(super) fn call(&mut self, input: Input, batch: &mut Batch) -> Result<Payload, Fault> {
        let outcome = self.run(Handler::Call, input, None);
        // Calls are never throttled, since their number is limited and their callers have deadlines.
        self.trap = None;
        let Outcome { outputs, reply, .. } = outcome?;
        self.push_all(outputs, batch);
        Ok(reply.unwrap_or_default())
    }

    pub(super) fn tick(&mut self, batch: &mut Batch) {
        if let Ok(outcome) = self.run(Handler::Tick, Input::default(), None) {
            self.push_all(outcome.outputs, batch);
        }
    }

    fn push_all(&self, outputs: Vec<Output>, batch: &mut Batch) {
        for output in outputs {
            batch.push(Output { payload: self.with_path(output.payload, None), ..output }, true, None);
        }
    }

    fn run(
        &mut self,
        handler: Handler,
        input: Input,
        time: Option<PublicationTime>,
    ) -> Result<Outcome, Fault> {
        let started = Instant::now();
        let result = run(&mut self.guest.borrow_mut(), &self.plugin.monitor, handler, input, time);
        self.trap = (!matches!(result, Ok(_) | Err(Fault::Returned(_)))).then(|| started.elapsed());
        result
    }

    /// Returns the path of the input's outputs, or `None` if this is the first plugin. Fails if it would be a loop.
    fn extend_path(&self, input: &Input) -> Result<Option<String>, String> {
        let Some(path) = input.payload.headers.get(PATH_HEADER) else { return Ok(None) };
        let name = &self.plugin.monitor.name;
        let path = String::from_utf8_lossy(path);
        let cause = if path.split(',').any(|passed| passed == name) {
            "plugins feed each other in a loop"
        } else if path.split(',').count() >= PATH_MAX {
            "it has passed through too many plugins"
        } else {
            return Ok(Some(format!("{path},{name}")));
        };
        Err(format!(
            "dropped a message on `{}`, because {cause}: {path},{name}",
            spelled(input.topic.as_ref())
        ))
    }

    fn with_path(&self, payload: Payload, path: Option<&str>) -> Payload {
        match path {
            None if payload.headers.is_empty() => Payload { headers: self.own_headers.clone(), ..payload },
            path => payload.header(PATH_HEADER, path.unwrap_or(&self.plugin.monitor.name).to_owned()),
        }
    }

    /// Returns an id that is the same whenever this input is processed.
    fn output_id(&self, position: Position, index: usize) -> String {
        let mut hash = self.id_prefix.clone();
        hash.update(position.stream.publisher.as_bytes());
        for number in [position.stream.run, position.sequence, index as u64] {
            hash.update(number.to_be_bytes());
        }
        BASE64URL_NOPAD.encode(&hash.finalize()[..15])
    }
}

/// Runs a handler, and records its result.
pub(super) fn run(
    guest: &mut Guest,
    monitor: &Monitor,
    handler: Handler,
    input: Input,
    time: Option<PublicationTime>,
) -> Result<Outcome, Fault> {
    let topic = input.topic.clone();
    monitor.inputs.inc();
    let result = guest.run_at(handler, input, time);
    monitor.append(guest.take_log());
    let activity = Activity::Handler(handler);
    match (&result, handler) {
        (Ok(outcome), _) => {
            monitor.fuel.inc_by(outcome.fuel);
            monitor.succeeded(activity);
        }
        (Err(Fault::Returned(reason)), Handler::Validate) => {
            monitor.rejected.inc();
            monitor.succeeded(activity);
            monitor.log(
                LogLevel::Warning,
                format_args!("rejected a message on `{}`: {reason}", spelled(topic.as_ref())),
            );
        }
        // The caller gets this error, and it may well be the right answer.
        (Err(Fault::Returned(_)), Handler::Call) => monitor.succeeded(activity),
        (Err(fault), Handler::Tick) => {
            monitor.failed(activity, fault.kind(), format_args!("`on_tick` failed: {fault}"));
        }
        (Err(fault), _) => {
            monitor.failed(
                activity,
                fault.kind(),
                format_args!("`{}` failed on `{}`: {fault}", handler.export(), spelled(topic.as_ref())),
            );
        }
    }
    result
}

fn spelled(topic: Option<&Name>) -> String {
    topic.map(|topic| readable(topic.as_str()).into_owned()).unwrap_or_default()
}

/// Builds the message that reports a failed input on the plugin's error topic.
fn failed_input(errors: &Name, input: Input, fault: &Fault) -> Output {
    let topic = spelled(input.topic.as_ref());
    let payload = Payload { headers: Headers::default(), ..input.payload };
    let payload = payload.header("plugin-topic", topic).header("plugin-error", fault.to_string());
    Output { topic: errors.clone(), payload, retain: false }
}
