//! The list of sites: every enrolled node until it is retired, whether or not it is a member at the moment.
//!
//! Start with [`Operator::sites`] and [`Operator::retire_site`]. The list is derived from the certificates, which every
//! member has, and from each node's own memory of the membership. A running site sends nothing for it until it is asked.
//!
//! In a mesh without an authority nobody enrols, so a node is listed only while the membership remembers it.

mod metrics;
mod monitor;
mod query;
mod reporting;
mod retire;
mod undelivered;

use std::collections::BTreeMap;
use std::net::IpAddr;

use macula_diagnostics::sites::roster::Entry;
pub use macula_diagnostics::sites::roster::{BacklogSize, SiteHealth, SiteReport, SiteStatus};
pub use macula_diagnostics::sites::schedule::CUT_OFF_SITES_MIN;
pub use macula_diagnostics::sites::state::{SiteQueryError, SiteState};
use macula_membership::{MemberState, Tags};
use macula_proto::{NodeId, UnixMillis};
use macula_stream::Backlog;
use macula_transport::PeerPath;
pub use macula_trust::succession::ClonedBoard;

pub use self::retire::Retirement;
use crate::{Answer, Operator};

/// A node in the list of sites, as far as this node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Site {
    /// The node's id.
    pub id: NodeId,
    /// The last known [name](Operator::names) that the node has chosen. Two sites may have the same.
    pub name: Option<String>,
    /// The scope in the node's certificate, even if that is revoked.
    pub scope: Option<String>,
    /// Whether the node holds the mesh's key and has no scope. Summaries do not count it as a site.
    pub is_server: bool,
    /// Whether the node is a member at the moment.
    pub state: SiteState,
    /// The last time at which the node was alive, which is now if it is. `None` if it was never seen.
    pub last_seen: Option<UnixMillis>,
    /// Whether the node may have been alive after `last_seen`, as after a crash of this node.
    pub is_last_seen_approximate: bool,
    /// The node's last known release, such as `0.2.0`.
    pub version: Option<String>,
    /// The last known external address of the node's NAT, or else its own address.
    pub address: Option<IpAddr>,
    /// The node's last known tags.
    pub tags: Tags,
    /// The path from this node, if the two are connected.
    pub path: Option<PeerPath>,
    /// The messages that wait in this node's outbox for the site.
    pub backlog: BacklogSize,
    /// The site's last answer, which is old if the site is absent.
    pub report: Option<SiteReport>,
    /// The other boards with the site's key that this node has refused in the last three minutes, if it is a server.
    pub clones: Vec<ClonedBoard>,
    /// The reason why a live site has not answered the current query.
    pub query_error: Option<SiteQueryError>,
}

impl Site {
    /// Returns the name by which the node is shown and selected: its scope, or else its name.
    pub fn label(&self) -> Option<&str> {
        self.scope.as_deref().or(self.name.as_deref())
    }
}

impl crate::Node {
    /// Connects the layers of a new node to this module.
    pub(crate) fn serve_sites(&self) {
        query::answer_site_queries(self);
        retire::order_replacements(self);
    }

    pub(crate) fn start_fleet_tasks(&self) {
        reporting::start(self);
        monitor::start(self);
    }
}

/// The list of sites.
impl Operator<'_> {
    /// Asks the live sites for their status, and lists all sites, sorted by label. Takes at most 8 s.
    ///
    /// A site with a policy answers only nodes that have the right `admin`.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// for site in node.operator().sites().await? {
    ///     println!("{:?} is {}: {:?}", site.label(), site.state, site.report.as_ref().map(|it| &it.health));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed) if the node is shut down. A site that does not answer is reported in
    /// [`Site::query_error`].
    pub fn sites(self) -> Answer<Vec<Site>> {
        let node = self.node.clone();
        self.node.on_node(async move {
            let mut errors = query::ask_all(&node).await;
            let mut sites = node.operator().known_sites();
            sites.iter_mut().for_each(|site| site.query_error = errors.remove(&site.id));
            Ok(sites)
        })
    }

    /// Like [`sites`](Self::sites), but with the sites' last answers. Causes no traffic.
    pub fn known_sites(self) -> Vec<Site> {
        let mut sites = self.site_states();
        let mut backlogs = BTreeMap::<NodeId, BacklogSize>::new();
        for backlog in self.backlogs().iter().filter(|backlog| !backlog.is_local) {
            add_backlog(backlogs.entry(backlog.moved_to.unwrap_or(backlog.owner)).or_default(), backlog);
        }
        let versions = self.member_versions();
        for site in &mut sites {
            site.backlog = backlogs.remove(&site.id).unwrap_or_default();
            site.path = self.path_to(&site.id).filter(|_| site.state.is_present());
            // Older releases tell their version only to their peers.
            let of_peer = || Some(versions.get(&site.id)?.strip_prefix("macula/")?.to_owned());
            site.version = site.version.take().or_else(of_peer);
            if site.state == SiteState::Alive && self.is_silent(&site.id) {
                site.state = SiteState::Suspect;
            }
            if site.id == self.node.node_id() {
                site.report = Some(query::own_report(self.node));
            }
        }
        macula_proto::sort::by(&mut sites, |a, b| {
            (a.label().is_none(), a.label(), &a.name).cmp(&(b.label().is_none(), b.label(), &b.name))
        });
        sites
    }

    /// Returns the sites with the details that the roster has.
    fn site_states(self) -> Vec<Site> {
        let store = &self.node.inner.trust_store;
        let naming = &self.node.inner.core.naming;
        let revoked = store.revoked();
        let now = self.node.inner.sites.now();
        let describe = |(id, entry): (&NodeId, &Entry)| {
            let seen = entry.sighting.clone();
            let state = match entry.presence {
                _ if revoked.contains(id) => SiteState::Revoked,
                Some(MemberState::Alive) => SiteState::Alive,
                Some(_) => SiteState::Suspect,
                None if seen.has_left => SiteState::Left,
                None => SiteState::Missing,
            };
            Site {
                id: *id,
                name: seen.name.and_then(|claim| Some(naming.checked(id, &claim)?.to_string())),
                scope: store.certified_scope(id),
                is_server: naming.is_server(id),
                state,
                last_seen: seen.at_ms.map(UnixMillis),
                is_last_seen_approximate: seen.is_approximate,
                version: seen.version,
                address: seen.address,
                tags: seen.tags,
                path: None,
                backlog: BacklogSize::default(),
                report: entry.report.clone(),
                clones: entry.succession.active_clones(now),
                query_error: None,
            }
        };
        let roster = self.node.inner.sites.updated();
        roster.entries().iter().filter(|(id, _)| !store.is_retired(id)).map(describe).collect()
    }
}

const fn add_backlog(total: &mut BacklogSize, backlog: &Backlog) {
    total.messages += backlog.messages;
    total.bytes += backlog.bytes;
}
