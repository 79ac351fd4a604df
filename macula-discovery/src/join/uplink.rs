//! The part of the join loop that follows the anchors and notices when the node is cut off.

use std::net::SocketAddr;

use macula_proto::{Contact, NodeId, report};
use macula_transport::remember_host_name;

use super::anchors::{Anchors, Uplink};
use super::{Anchor, AnchorStatus, BootstrapTarget, CutOff, Joiner, Mesh};

impl<M: Mesh> Joiner<M> {
    /// Returns the current outage if this node needs a hub and reaches none.
    pub fn cut_off(&self) -> Option<CutOff> {
        self.shared.anchors.lock().cut_off(self.shared.clock.now()).filter(|_| !self.has_left())
    }

    /// Forgets the anchors, because the node is leaving their mesh for good.
    pub fn forget_anchors(&self) {
        *self.shared.anchors.lock() = Anchors::default();
        self.mesh().on_uplink(&[]);
    }

    /// Like [`PeerSources::discovered_addrs`](super::PeerSources::discovered_addrs), but also resolves the
    /// anchors' host names.
    pub async fn discovered_addrs(&self) -> Vec<SocketAddr> {
        let hosts = self.shared.anchors.lock().hosts().cloned().collect();
        self.sources.discovered_addrs_with(hosts).await
    }

    /// Merges `live` into the remembered anchors, and returns whether these changed.
    pub(super) fn learn_anchors(&self, live: Vec<Anchor>) -> bool {
        let mut anchors = self.shared.anchors.lock();
        let has_changed = anchors.update(live, |id| self.mesh().anchor_status(id));
        for anchor in anchors.all().iter().filter(|_| has_changed) {
            // A tunnel needs the name even if this node has never resolved it.
            if let Some(host) = anchor.hosts.first() {
                remember_host_name(host.host(), &anchor.contact.addrs);
            }
        }
        has_changed
    }

    /// Updates the anchors and the state of the uplink, and returns whether the anchors changed. The member list
    /// is only read if it `is_stale` or no hub answers.
    pub(super) fn review_uplink(&self, is_stale: bool) -> bool {
        if self.has_left() {
            return false;
        }
        let mesh = self.mesh();
        let is_reachable = |hub: &Anchor| mesh.anchor_status(hub.contact.id) == AnchorStatus::Reachable;
        let is_missing_hubs =
            |anchors: &Anchors| anchors.hubs().next().is_some() && !anchors.hubs().any(is_reachable);
        let needs_scan = is_stale || is_missing_hubs(&self.shared.anchors.lock());
        let has_changed = needs_scan && self.learn_anchors(mesh.anchors());

        let now = self.shared.clock.now();
        let mut anchors = self.shared.anchors.lock();
        let before = anchors.cut_off(now);
        let is_reachable = !is_missing_hubs(&anchors);
        anchors.review(now, mesh.needs_hub(), is_reachable);
        let after = anchors.cut_off(now);
        drop(anchors);
        let events = &self.shared.events;
        match (before, after) {
            (None, Some(outage)) => {
                mesh.on_uplink(&outage.hubs);
                let hubs = outage.hubs.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                report!(events, Warn, "mesh_cut_off", "cut off from the mesh; retrying", unreachable = hubs);
            }
            (Some(outage), None) => {
                mesh.on_uplink(&[]);
                let seconds = outage.duration.as_secs();
                report!(
                    events,
                    Info,
                    "mesh_reconnected",
                    "no longer cut off from the mesh",
                    seconds = seconds
                );
            }
            _ => {}
        }
        has_changed
    }

    /// Returns the targets that lead to the anchors, if the node currently needs them. A host name is treated as
    /// a seed, so that it also leads to a server that was rebuilt with another key.
    pub(super) fn anchor_targets(&self) -> Vec<BootstrapTarget> {
        let is_alone = self.is_alone();
        let anchors = self.shared.anchors.lock();
        let is_cut_off = matches!(anchors.uplink(), Uplink::Lost { .. });
        let named = anchors.all().iter().filter(|anchor| is_alone || (is_cut_off && anchor.is_hub));
        let hosts = named.flat_map(|anchor| &anchor.hosts).cloned().map(BootstrapTarget::Seed);
        let hubs = anchors.hubs().filter(|_| is_cut_off).map(|hub| BootstrapTarget::Peer(hub.contact.id));
        hosts.chain(hubs).collect()
    }

    /// Returns the absent servers to look for. A node that depends on hubs leaves that to them, and saves the traffic.
    pub(super) fn missing_servers(&self) -> Vec<NodeId> {
        let has_hub = self.shared.anchors.lock().hubs().next().is_some();
        if has_hub && self.mesh().needs_hub() { Vec::new() } else { self.mesh().missing_servers() }
    }

    /// Returns whether `target` is the host name of an anchor, and not also a seed.
    pub(super) fn is_remembered_host(&self, target: &BootstrapTarget) -> bool {
        let BootstrapTarget::Seed(seed) = target else { return false };
        let is_seed = self.sources.seeds.lock().entries().iter().any(|entry| entry.seed == *seed);
        !is_seed && self.shared.anchors.lock().hosts().any(|host| host == seed)
    }

    /// Returns the addresses at which to dial `id` if it is a hub: the one that worked last, and those that it
    /// advertised. Each costs probes, so the address book's older ones are left out.
    pub(super) fn hub_contact(&self, id: NodeId) -> Option<Contact> {
        let mut contact = self.shared.anchors.lock().hubs().find(|hub| hub.contact.id == id)?.contact.clone();
        let latest = self.mesh().address_book().addrs(&id).first().copied();
        if let Some(latest) = latest.filter(|addr| !contact.addrs.contains(addr)) {
            contact.addrs.insert(0, latest);
        }
        Some(contact)
    }
}
