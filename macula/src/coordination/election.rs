//! [`Election`]: who leads, as an application sees it.

use std::time::Duration;

use bytes::Bytes;
use macula_platform::{CallbackId, CandidateInfo, ElectionView, FencingToken, Leader, Standing, node};
use macula_proto::Realm;

#[cfg(doc)]
use crate::Error;
use crate::answer::BoxFuture;
use crate::{Answer, CodecError, IntoEntry, Node};

/// A leader election, from [`Node::election`]. Clones refer to the same election.
///
/// # Guarantees
/// At most one node of the realm gets `true` from [`is_leader`](Self::is_leader) at a time, as long as clock
/// drift stays within the bound that [`macula_platform::Election`] names. But a process may be paused just
/// after it asked. So send the [`token`](Self::token) along with each write, to a resource that refuses older
/// tokens, such as a [`FencedStore`](crate::FencedStore).
#[derive(Clone)]
pub struct Election {
    pub(crate) node: Node,
    pub(crate) realm: Realm,
    pub(crate) inner: node::Election,
}

impl Election {
    /// Becomes a candidate, or changes this candidate's value. Observers see the leader's value: text, bytes
    /// or `Json(…)` of at most 1,024 bytes.
    ///
    /// Returns whether this node won or waits in line; it does not wait for its turn. The node stays a
    /// candidate until it [resigns](Self::resign).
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
    /// forbids the candidacy, or if the group does not answer within 10 s. In the last case the node still
    /// becomes a candidate as soon as it can.
    pub fn campaign(&self, value: impl IntoEntry) -> Answer<Standing> {
        self.campaign_with(value.into_entry())
    }

    fn campaign_with(&self, value: Result<Bytes, CodecError>) -> Answer<Standing> {
        self.node.note_coordination();
        let inner = self.inner.clone();
        self.node.on_node_with(value, |value| async move { Ok(inner.campaign(value).await?) })
    }

    /// Withdraws this node's candidacy. If it leads, the next candidate takes over.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not answer. [`is_leader`](Self::is_leader) is false anyway,
    /// but the node's session keeps its place in the election.
    pub fn resign(&self) -> Answer<()> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.resign().await?) })
    }

    /// Waits until the current candidacy ends because this node resigned, whoever asked for that. A later
    /// candidacy does not affect this future.
    pub fn resigned(&self) -> impl Future<Output = ()> + Send + 'static {
        self.inner.resigned()
    }

    /// Whether this node is a candidate. The leader is one too.
    pub fn is_candidate(&self) -> bool {
        self.inner.is_candidate()
    }

    /// Whether this node leads now. Compares its lease with the clock, and sends no request.
    pub fn is_leader(&self) -> bool {
        self.inner.is_leader()
    }

    /// The fencing token of this node's leadership, if it leads now.
    pub fn token(&self) -> Option<FencingToken> {
        self.inner.token()
    }

    /// How long this node's lease as leader lasts if the group does not renew it; zero if it does not lead.
    pub fn valid_for(&self) -> Duration {
        self.inner.valid_for()
    }

    /// The election as this node last heard of it. Sends no request.
    pub fn view(&self) -> ElectionView {
        self.inner.view()
    }

    /// Asks the group who leads; `None` if nobody does.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not answer.
    pub fn get_leader(&self) -> Answer<Option<Leader>> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.get_leader().await?) })
    }

    /// All candidates, the leader first, then in the order of their turns; at most 256.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not answer.
    pub fn get_members(&self) -> Answer<Vec<CandidateInfo>> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.get_members().await?) })
    }

    /// The same as [`register_callback`](Self::register_callback).
    pub fn on_change(&self, callback: impl FnMut(ElectionView) + Send + 'static) -> CallbackId {
        self.register_callback(callback)
    }

    /// Calls `callback` with the current view, and again after each change, also when this node's lease runs
    /// out before another node leads. The callback runs on the node's thread, and must not block.
    ///
    /// # Leadership can pause
    /// A lease may run out while the group does not answer, for example while it elects its own leader. This
    /// node must then stop acting as leader, since it cannot know whether another node leads. If its session
    /// turns out to be alive, it resumes **under the same token**: nobody led in between. So `is_leader` may
    /// turn false and true again. Only a new token marks a new leadership:
    ///
    /// ```no_run
    /// # fn example(election: macula::Election) {
    /// let mut last = None;
    /// election.register_callback(move |view| match view.leader {
    ///     Some(leader) if view.is_leader && last.replace(leader.token) == Some(leader.token) => println!("goes on"),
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

    /// Follows the election: first the current view, then each change. Leadership may pause and resume under
    /// one token: see [`register_callback`](Self::register_callback).
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// let election = node.election("matchmaking")?;
    /// election.campaign("10.0.0.7:9000").await?;
    /// let mut views = election.changes();
    /// while !views.next().await.is_leader {} // waits for this node's turn
    /// println!("leading with token {:?}", election.token());
    /// # Ok(())
    /// # }
    /// ```
    pub fn changes(&self) -> ElectionChanges {
        ElectionChanges(self.inner.changes())
    }
}

/// Views of an election, see [`Election::changes`].
pub struct ElectionChanges(node::ElectionChanges);

impl ElectionChanges {
    /// Waits for the next change. The first call returns the current view at once.
    pub async fn next(&mut self) -> ElectionView {
        self.upcoming().await
    }

    /// Boxed for the reason that is given at [`Answer`].
    fn upcoming(&mut self) -> BoxFuture<'_, ElectionView> {
        self.0.next_view()
    }
}
