//! Structured events that a layer reports to its node.
//!
//! The log is shared by all nodes in a process, whereas events belong to a single node. Each layer has its
//! own [`Events`] sink. [`report!`](crate::report) logs an event and passes it to the sink's listener.

use std::fmt;
use std::sync::{Arc, OnceLock};

/// The severity of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// Routine activity in a healthy mesh.
    Debug,
    /// Noteworthy, but no action is needed.
    Info,
    /// Something is degraded or temporarily not working.
    Warn,
    /// An operation failed.
    Error,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
        })
    }
}

/// An event reported by a layer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LayerEvent {
    /// The severity of the event.
    pub severity: Severity,
    /// Machine-readable name, such as `lookup_completed`. Stable across releases.
    pub name: &'static str,
    /// Human-readable description.
    pub text: &'static str,
    /// Details as name-value pairs.
    pub fields: Vec<(&'static str, String)>,
}

impl LayerEvent {
    /// Creates an event. Prefer [`report!`](crate::report), which also logs it.
    pub const fn new(
        severity: Severity,
        name: &'static str,
        text: &'static str,
        fields: Vec<(&'static str, String)>,
    ) -> Self {
        Self { severity, name, text, fields }
    }
}

type Listener = Box<dyn Fn(LayerEvent) + Send + Sync>;

/// The event sink of one layer of a node. Clones share the listener. Without a listener, events are only
/// logged.
///
/// ```
/// use std::sync::mpsc;
/// use macula_proto::{Events, report};
///
/// let (sender, receiver) = mpsc::channel();
/// let events = Events::default();
/// events.listen(move |event| sender.send(event).expect("the receiver is alive"));
/// report!(events, Info, "job_started", "a job was started", job = "backup", attempt = 2);
///
/// let event = receiver.recv().expect("an event was reported");
/// assert_eq!((event.name, event.text), ("job_started", "a job was started"));
/// assert_eq!(event.fields, [("job", "backup".to_owned()), ("attempt", "2".to_owned())]);
/// ```
#[derive(Clone, Default)]
pub struct Events(Arc<OnceLock<Listener>>);

impl Events {
    /// Sets the listener for all future events. Only the first call has an effect.
    ///
    /// The listener runs on the thread that reports the event, so it must not block.
    pub fn listen(&self, listener: impl Fn(LayerEvent) + Send + Sync + 'static) {
        let _ = self.0.set(Box::new(listener));
    }

    /// Renamed to [`emit`](Self::emit).
    #[deprecated(since = "0.2.0", note = "renamed to `emit`")]
    #[doc(hidden)]
    pub fn tell(&self, event: impl FnOnce() -> LayerEvent) {
        self.emit(event);
    }

    /// Builds the event and passes it to the listener, if one is set.
    pub fn emit(&self, event: impl FnOnce() -> LayerEvent) {
        if let Some(listener) = self.0.get() {
            listener(event());
        }
    }
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Events({})", if self.0.get().is_some() { "heard" } else { "unheard" })
    }
}

/// Logs an event and passes it to the listener of an [`Events`].
///
/// The arguments are the `Events`, a [`Severity`], the event's name and text, and fields that implement
/// `Display`. The calling crate must depend on `tracing`. Each field expression may be evaluated twice, so it
/// must not have side effects.
#[macro_export]
macro_rules! report {
    (@level Debug) => { tracing::Level::DEBUG };
    (@level Info) => { tracing::Level::INFO };
    (@level Warn) => { tracing::Level::WARN };
    (@level Error) => { tracing::Level::ERROR };
    ($events:expr, $severity:ident, $name:literal, $text:literal $(, $field:ident = $value:expr)* $(,)?) => {{
        tracing::event!($crate::report!(@level $severity), $($field = %$value,)* $text);
        $events.emit(|| {
            let fields = vec![$((stringify!($field), $value.to_string())),*];
            $crate::LayerEvent::new($crate::Severity::$severity, $name, $text, fields)
        });
    }};
}
