//! Leader elections.

use std::fmt;
use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use macula_platform::{CallbackId, CandidateInfo, ElectionView, FencingToken, GrantStatus, Leader, node};
use macula_proto::Realm;
use macula_proto::erase::{FutureSlot, boxed};
use macula_transport::runtime::enter_if_none;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

#[cfg(doc)]
use crate::Error;
use crate::payload::{CodecError, IntoEntry};
use crate::{Answer, Node};

/// A leader election, returned by [`Node::election`]. Clones refer to the same election.
///
/// # Guarantees
/// [`is_leader`](Self::is_leader) returns `true` on at most one node of the realm at a time, provided that
/// clock drift stays within the bound documented for [`macula_platform::Election`]. A process can be paused
/// right after that check, so send the [`token`](Self::token) with every write, to a resource that rejects
/// older tokens, such as a [`FencedStore`](crate::coordination::FencedStore).
#[derive(Clone)]
pub struct Election {
    pub(crate) node: Node,
    pub(crate) realm: Realm,
    pub(crate) inner: node::Election,
}

impl Election {
    /// Makes this node a candidate, or updates its value.
    ///
    /// The value is text, bytes or `Json(…)` of at most 1,024 bytes, and observers see that of the leader.
    /// Returns whether this node won or is queued, without waiting for it to become leader. The node remains
    /// a candidate until it [resigns](Self::resign).
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// use macula::{Decode, Json};
    ///
    /// let election = node.election("matchmaking")?;
    /// election.campaign(Json(("10.0.0.7", 9000))).await?;
    /// if let Some(leader) = election.get_leader().await? {
    ///     let Json((host, port)) = leader.decode::<Json<(String, u16)>>()?;
    ///     println!("{host}:{port} leads, with token {}", leader.token);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Codec`] if the value cannot be encoded. [`Error::Coordination`] if a limit or the policy
    /// forbids the candidacy, or if the group does not respond within 10 s. In the last case the node still
    /// becomes a candidate as soon as it can.
    pub fn campaign<M>(&self, value: impl IntoEntry<M>) -> Answer<GrantStatus> {
        self.campaign_with(value.into_entry())
    }

    fn campaign_with(&self, value: Result<Bytes, CodecError>) -> Answer<GrantStatus> {
        self.node.warn_if_volatile();
        let inner = self.inner.clone();
        self.node.on_node_with(value, |value| async move { Ok(inner.campaign(value).await?) })
    }

    /// Withdraws this node's candidacy. If it leads, the next candidate takes over.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not respond. [`is_leader`](Self::is_leader) then returns
    /// `false`, but the node's session remains in the election.
    pub fn resign(&self) -> Answer<()> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.resign().await?) })
    }

    /// Waits until this node resigns from its current candidacy, through any handle, or until it stops. Later
    /// candidacies do not affect the future.
    pub fn resigned(&self) -> impl Future<Output = ()> + Send + 'static {
        let resigned = self.node.closed().run_until_cancelled_owned(self.inner.resigned());
        boxed(async move { _ = resigned.await })
    }

    /// Returns whether this node is a candidate, which includes being the leader.
    pub fn is_candidate(&self) -> bool {
        self.inner.is_candidate()
    }

    /// Returns whether this node is the leader, by checking its lease locally.
    pub fn is_leader(&self) -> bool {
        self.inner.is_leader()
    }

    /// Returns this node's fencing token, or `None` if it is not the leader.
    pub fn token(&self) -> Option<FencingToken> {
        self.inner.token()
    }

    /// Returns the time left on the leader's lease, or zero if this node is not the leader.
    pub fn valid_for(&self) -> Duration {
        self.inner.valid_for()
    }

    /// Returns the last known state of the election, without sending a request.
    pub fn view(&self) -> ElectionView {
        self.inner.view()
    }

    /// Queries the group for the current leader, if there is one.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not respond.
    pub fn get_leader(&self) -> Answer<Option<Leader>> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.get_leader().await?) })
    }

    /// Returns up to 256 candidates in order of succession, starting with the leader.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not respond.
    pub fn get_members(&self) -> Answer<Vec<CandidateInfo>> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.get_members().await?) })
    }

    /// An alias of [`register_callback`](Self::register_callback).
    pub fn on_change(&self, callback: impl FnMut(ElectionView) + Send + 'static) -> CallbackId {
        self.register_callback(callback)
    }

    /// Calls `callback` with the current view, and again after every change, including the expiry of this
    /// node's lease. The callback runs on the node's thread and must not block.
    ///
    /// # Leadership can pause
    /// A lease can expire while the group is unavailable, for example during a Raft election. This node must
    /// then stop acting as leader, because another one may have taken over. If its session has survived, it
    /// resumes **with the same token**, and there was no other leader in between. So `is_leader` can become
    /// false and then true again, and only a new token marks a new term:
    ///
    /// ```no_run
    /// # fn example(election: macula::Election) {
    /// let mut last = None;
    /// election.register_callback(move |view| match view.leader {
    ///     Some(leader) if view.is_leader && last.replace(leader.token) == Some(leader.token) => println!("resumed"),
    ///     Some(leader) if view.is_leader => println!("begins, with token {}", leader.token),
    ///     _ => println!("pauses: this node does not lead, or cannot be sure"),
    /// });
    /// # }
    /// ```
    pub fn register_callback(&self, callback: impl FnMut(ElectionView) + Send + 'static) -> CallbackId {
        let _on_node = self.node.inner.runtime.enter();
        self.inner.register_callback(Box::new(callback))
    }

    /// Removes a callback. Returns whether it was registered.
    pub fn unregister_callback(&self, id: CallbackId) -> bool {
        self.inner.unregister_callback(id)
    }

    /// Returns a stream of the current view and all later changes. Leadership can pause and resume with the
    /// same token, as described for [`register_callback`](Self::register_callback).
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// let election = node.election("matchmaking")?;
    /// election.campaign("10.0.0.7:9000").await?;
    /// let mut views = election.changes();
    /// while let Some(view) = views.recv().await {
    ///     println!("this node leads: {}", view.is_leader);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn changes(&self) -> ElectionChanges {
        let inner = Arc::new(Mutex::new(self.inner.changes()));
        ElectionChanges {
            inner,
            closed: self.node.closed(),
            waiting: FutureSlot::empty(),
            has_reported_end: false,
        }
    }
}

impl fmt::Debug for Election {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Election({} in {})", self.inner.name(), self.realm)
    }
}

/// A [`Stream`] of election views, returned by [`Election::changes`]. It ends when the node stops.
pub struct ElectionChanges {
    /// Shared with `waiting`.
    inner: Arc<Mutex<node::ElectionChanges>>,
    closed: CancellationToken,
    waiting: FutureSlot<Option<ElectionView>>,
    has_reported_end: bool,
}

macula_proto::opaque_debug!(ElectionChanges);

impl ElectionChanges {
    /// Waits for the next change. The first call returns the current view at once. Returns `None` once the node has
    /// stopped, which also ends its leadership.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no change is lost.
    pub async fn recv(&mut self) -> Option<ElectionView> {
        // The timer of an abandoned wait may belong to another runtime.
        self.waiting.clear();
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// Like [`recv`](Self::recv), but cannot return `None`. Once the node has stopped, it returns one view without a
    /// leader, and later calls never complete. Use `recv` in a loop that should end with the node.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> ElectionView {
        match self.recv().await {
            Some(view) => view,
            None if self.has_reported_end => pending().await,
            None => {
                self.has_reported_end = true;
                ElectionView { leader: None, is_leader: false }
            }
        }
    }
}

impl Stream for ElectionChanges {
    type Item = ElectionView;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ElectionView>> {
        let _runtime = enter_if_none();
        let Self { inner, closed, waiting, .. } = self.get_mut();
        waiting.poll(cx, || {
            let inner = inner.clone();
            boxed(
                closed.clone().run_until_cancelled_owned(async move { inner.lock().await.next_view().await }),
            )
        })
    }
}
