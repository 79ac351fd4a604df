//! The requests that a site of an older release would take further than this release does.
//!
//! Every release with remote administration rejects unknown routes, parameters and fields, so a new option is never
//! ignored. A request must be listed here when its effect is narrowed, or when its node starts to check a right.

use axum::http::Method;
use macula::admin::AdminRequest;
use macula::{Node, NodeId};
use percent_encoding::percent_decode_str;

use crate::api::ErrorCode;
use crate::failure::Failure;

/// The major and minor version of a release.
type Release = (u32, u32);

/// A limit on a request, which older releases lack.
pub(crate) struct RequestLimit {
    since: Release,
    /// The effect of the request without the limit.
    excess: &'static str,
}

impl RequestLimit {
    /// Returns the limit on which a request to `site` relies, if there is one. `target` is its path and query.
    pub(crate) fn of(node: &Node, site: NodeId, method: &Method, target: &str) -> Option<Self> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let segments: Vec<&str> = path.strip_prefix("/v1/")?.split('/').collect();
        let lacks = |request| node.operator().authorize(site, request).is_err();
        let names_other_node = || {
            let query = percent_decode_str(query).decode_utf8_lossy();
            query
                .split('&')
                .filter_map(|pair| pair.strip_prefix("node="))
                .any(|id| id.parse().ok() != Some(site))
        };
        let (since, excess) = match (method.as_str(), &segments[..]) {
            ("DELETE", ["outbox"]) => ((0, 3), "make all other nodes delete their backlogs too"),
            ("DELETE", ["durable", _]) if names_other_node() && lacks(AdminRequest::ManageBacklogs) => {
                ((0, 3), "delete another node's subscription without being an operator")
            }
            ("POST", ["durable", _, "move"]) if lacks(AdminRequest::ManageBacklogs) => {
                ((0, 3), "take another node's subscription without being an operator")
            }
            ("POST", ["groups", "recover"]) if lacks(AdminRequest::ManageVoters) => {
                ((0, 4), "replace the Raft group without being an operator")
            }
            _ => return None,
        };
        Some(Self { since, excess })
    }

    /// Fails unless `version`, which `site` has reported, has the limit.
    pub(crate) fn check(&self, site: NodeId, version: &str) -> Result<(), Failure> {
        let release = release_of(version);
        if release >= Some(self.since) {
            return Ok(());
        }
        let runs = release
            .map_or_else(|| "an unknown release".into(), |(major, minor)| format!("release {major}.{minor}"));
        let message =
            format!("node {} runs {runs}, which would {}; nothing was changed", site.short(), self.excess);
        Err(Failure::new(ErrorCode::Conflict, message).hint(Some("upgrade that node first")))
    }
}

fn release_of(version: &str) -> Option<Release> {
    let mut numbers = version.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
