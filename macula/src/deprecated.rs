//! The paths that earlier releases exported from the crate root.

mod node;
mod operator;

#[deprecated(since = "0.2.0", note = "moved to `authorization`")]
#[doc(hidden)]
pub use crate::authorization::{Access, Action, AllowAll, Forbidden, Gate, Object};
#[deprecated(since = "0.2.0", note = "moved to `bootstrap`")]
#[doc(hidden)]
pub use crate::bootstrap::{Joined, REJOIN_ADVICE};
#[deprecated(since = "0.2.0", note = "moved to `config`")]
#[doc(hidden)]
pub use crate::config::{ConfigChange, ConfigError, ConfigErrors, Findings, tls_files};
#[cfg(feature = "coordination")]
#[deprecated(since = "0.2.0", note = "moved to `coordination`")]
#[doc(hidden)]
pub use crate::coordination::{
    APPEND_BYTES_MAX, CallbackId, CandidateInfo, CoordinationError, ElectionChanges, ElectionInfo,
    ElectionName, ElectionView, Epoch, FOUNDING_ADVICE, FenceError, FencedStore, Fences, FencingToken,
    FileFences, GroupId, GroupStatus, Leader, LockGuard, LockInfo, LockMode, LockName, LogEntry, LogInfo,
    LogName, LogOffset, LogPage, LogRecovery, LogTail, Manage, MemoryFences, RealmStatus, Recovered, Refusal,
    RequestInfo, Retention, SessionId, SessionInfo, VoterId,
};
#[deprecated(since = "0.2.0", note = "moved to `data_dir`")]
#[doc(hidden)]
pub use crate::data_dir::file;
#[deprecated(since = "0.2.0", note = "moved to `diagnostics`")]
#[doc(hidden)]
pub use crate::diagnostics::{
    Check, Health, HealthCheck, HealthReport, Layer, MetricsFormat, NodeEvent, NodeEvents, Severity, Subject,
    UnknownLayer, Verdict,
};
#[deprecated(since = "0.2.0", note = "moved to `directory`")]
#[doc(hidden)]
pub use crate::directory::{
    BucketSnapshot, DirectoryError, Found, Key, LookupTrace, Record, StepOutcome, TableSnapshot,
};
#[deprecated(since = "0.2.0", note = "moved to `error`")]
#[doc(hidden)]
pub use crate::error::{BindError, JoinError, NameError, RealmError, TransportError};
#[deprecated(since = "0.2.0", note = "moved to `gateway`")]
#[doc(hidden)]
pub use crate::gateway::{ClientInfo, MeshLink, SESSIONS_PROCEDURE, UserError};
#[deprecated(since = "0.2.0", note = "moved to `membership`")]
#[doc(hidden)]
pub use crate::membership::{
    Contact, Event, EventError, EventReceiver, Incarnation, MemberState, NAME_TAG, PeerInfo, Tags,
    claimed_name, configured_tags,
};
#[deprecated(since = "0.2.0", note = "moved to `payload`")]
#[doc(hidden)]
pub use crate::payload::{CodecError, FromPayload, IntoEntry, IntoPayload};
#[deprecated(since = "0.2.0", note = "moved to `pubsub`")]
#[doc(hidden)]
pub use crate::pubsub::{
    Acknowledged, Envelope, Feed, FeedHandle, FeedInterest, Filter, FilterError, Group, GroupError, Headers,
    LagPolicy, LinkInfo, MESSAGE_ID, MissReason, Missed, PAYLOAD_BYTES_MAX, Pattern, PatternError, Payload,
    PublishError, PublishOptions, Published, Publisher, RetainError, Retained, RetainedFound,
    RetainedMessage, RetainedReport, RouteInfo, SilentNode, SubscribeError, SubscribeOptions,
    SubscriptionInfo, TreeInfo, Trie,
};
#[deprecated(since = "0.2.0", note = "moved to `rpc`")]
#[doc(hidden)]
pub use crate::rpc::{
    Attempt, Caching, CallError, Caller, CallerGone, Cause, Handler, PartError, PartSender, ProviderInfo,
    RegisterError, RegisterOptions, RegistrationInfo, RequestParts, ResultStream, Strategy,
};
#[cfg(feature = "coordination")]
#[deprecated(since = "0.2.0", note = "moved to `state`")]
#[doc(hidden)]
pub use crate::state::{
    Changes, Counter, Edit, EditError, HandoverCause, HandoverError, Kind, KindError, Map, ObjectId,
    ObjectInfo, Register, Set, Shared, StateError, StateStatus, Values, View,
};

#[deprecated(since = "0.2.0", note = "moved to `diagnostics` and renamed to `MeshInspector`")]
#[doc(hidden)]
pub type Visitor = crate::diagnostics::MeshInspector;

#[deprecated(since = "0.2.0", note = "moved to `gateway` and renamed to `GatewayHooks`")]
#[doc(hidden)]
pub use crate::gateway::GatewayHooks as Doors;

#[deprecated(since = "0.2.0", note = "moved to `gateway` and renamed to `GatewayListener`")]
#[doc(hidden)]
pub type OpenDoor = crate::gateway::GatewayListener;

#[deprecated(since = "0.2.0", note = "moved to `directory` and renamed to `TableEntry`")]
#[doc(hidden)]
pub type Known = crate::directory::TableEntry;

#[cfg(feature = "coordination")]
#[deprecated(since = "0.2.0", note = "moved to `coordination` and renamed to `GrantStatus`")]
#[doc(hidden)]
pub use crate::coordination::GrantStatus as Standing;

#[cfg(feature = "coordination")]
#[deprecated(since = "0.2.0", note = "moved to `coordination` and renamed to `GroupLineage`")]
#[doc(hidden)]
pub use crate::coordination::GroupLineage as Kinship;

#[cfg(feature = "coordination")]
#[deprecated(since = "0.2.0", note = "moved to `coordination` and renamed to `RivalGroup`")]
#[doc(hidden)]
pub type Foreign = crate::coordination::RivalGroup;

impl crate::NodeBuilder {
    #[deprecated(since = "0.2.0", note = "renamed to `persistent`")]
    #[doc(hidden)]
    pub fn kept(self) -> Self {
        self.persistent()
    }
}

#[cfg(feature = "coordination")]
macro_rules! on_keepers {
    ($($name:ident),*) => {$(
        impl crate::state::$name {
            #[deprecated(since = "0.2.0", note = "renamed to `on_replicas`")]
            #[doc(hidden)]
            #[must_use]
            pub fn on_keepers(self, copies: usize) -> Self {
                self.on_replicas(copies)
            }
        }
    )*};
}

#[cfg(feature = "coordination")]
on_keepers!(Shared, Register, Values, Counter, Set, Map);
