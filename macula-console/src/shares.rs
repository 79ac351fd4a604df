//! Handlers for the sites' shares of a log.

use std::time::{SystemTime, UNIX_EPOCH};

use macula::pubsub::{UnixMillis, spelling};
use macula_history::{describe_span, span_held};

use crate::answer::{Document, done, json};
use crate::api;
use crate::groups::log;
use crate::input::{Body, Query};
use crate::queues::OfLog;
use crate::request::{Request, millis};

pub(crate) async fn usage(
    request: Request,
    Query(OfLog { name, realm }): Query<OfLog>,
) -> Document<api::LogUsage> {
    let log = log(&request, &name, realm.as_deref())?;
    // This makes the capture append what has just arrived.
    log.info().await?;
    let usage = log.usage().await?;
    let now = UnixMillis(millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()));
    let sites = usage.sites.iter().map(|site| api::SiteShare {
        site: spelling::level(&site.site).into_owned(),
        entries: site.entries,
        bytes: site.bytes,
        oldest_ms: site.oldest.0,
        is_full: site.is_full,
    });
    json(api::LogUsage {
        log: name,
        bytes: usage.log.bytes,
        oldest_ms: usage.oldest.map(|oldest| oldest.0),
        holds: describe_span(span_held(&usage, now)),
        per_site: usage.prefix.is_some(),
        sites: sites.collect(),
    })
}

pub(crate) async fn share(request: Request, Body(params): Body<api::ShareLog>) -> Document<()> {
    log(&request, &params.log, params.realm.as_deref())?.share_by_site().await?;
    request.shared.history.wake();
    done()
}

pub(crate) async fn delete_site(request: Request, Body(params): Body<api::DeleteLogSite>) -> Document<()> {
    log(&request, &params.log, params.realm.as_deref())?.delete_site(&params.site).await?;
    request.shared.history.wake();
    done()
}
