//! The `Query` type.

use std::sync::Arc;

use juniper::graphql_object;
use macula_http::Failure;

use super::log::{self, LogPage};
use super::message::RetainedPage;
use super::state::{State, StateKind};
use super::{RootResult, unsigned};
use crate::http::graphql::context::Context;
use crate::http::graphql::scalars::{Long, Scalar};
use crate::http::logs::ReadOptions;
use crate::http::state::{Lookup, location};

const PAGE_ITEMS_DEFAULT: i32 = 100;

/// Maximum value of `first`.
const PAGE_ITEMS_MAX: usize = 1_000;

pub(in crate::http::graphql) struct Query;

#[graphql_object(context = Context, scalar = Scalar)]
impl Query {
    /// Returns the retained values of a topic or pattern. A page ends early after 1 MiB of payloads.
    async fn retained(
        context: &Context,
        pattern: String,
        #[graphql(default = PAGE_ITEMS_DEFAULT, description = "Maximum number of values, up to 1,000.")]
        first: Option<i32>,
        #[graphql(description = "The `next` field of the previous page.")] after: Option<String>,
    ) -> RootResult<Arc<RetainedPage>> {
        let caller = &*context.caller;
        let first = page_size(first)?;
        let read = async {
            let _pending =
                caller.hub.quotas.request(caller.client.user(), 0).map_err(|full| caller.error(full))?;
            let page = RetainedPage::read(caller, &pattern, first, after.as_deref()).await;
            page.map(Some).map_err(|failure| caller.error(failure))
        };
        context.reads.retained.get((pattern.clone(), first, after.clone()), read).await
    }

    /// Returns a shared state object, or null if it does not exist.
    async fn state(
        context: &Context,
        name: String,
        #[graphql(description = "Required only if several objects share the name.")] kind: Option<StateKind>,
    ) -> RootResult<Arc<State>> {
        let caller = &*context.caller;
        let read = async {
            let location = location(name.clone(), kind.map(StateKind::parameter));
            match Lookup::read_for(&caller.hub, &caller.client, location).await {
                Ok(Lookup::Found(snapshot)) => Ok(State::of(snapshot)),
                Ok(Lookup::Absent) => Ok(None),
                Ok(Lookup::Unconfirmed(failure)) | Err(failure) => Err(caller.error(failure)),
            }
        };
        context.reads.state.get((name.clone(), kind), read).await
    }

    /// Returns entries of a log, or null if it does not exist. A page ends early after 256 entries or 512 KiB.
    /// With `pattern`, `since` or `until`, it has only the matching captured messages.
    async fn log(
        context: &Context,
        name: String,
        #[graphql(description = "Offset of the first entry. Defaults to the oldest one.")] from: Option<Long>,
        #[graphql(default = PAGE_ITEMS_DEFAULT, description = "Maximum number of entries.")] first: Option<
            i32,
        >,
        pattern: Option<String>,
        #[graphql(description = "Earliest time of publication, such as `2026-03-01T14:30Z` or `2h`.")] since: Option<String>,
        #[graphql(description = "Time of publication at which the range ends.")] until: Option<String>,
    ) -> RootResult<Arc<LogPage>> {
        let caller = &*context.caller;
        let from = from.map_or(Ok(0), |from| unsigned("from", from))?;
        let options = ReadOptions {
            from: Some(from),
            max: Some(page_size(first)? as u64),
            pattern,
            since,
            until,
            csv: false,
        };
        let read =
            async { log::read(caller, &name, &options).await.map_err(|failure| caller.error(failure)) };
        context.reads.log.get((name.clone(), options.clone()), read).await
    }
}

fn page_size(first: Option<i32>) -> Result<usize, Failure> {
    let size = usize::try_from(first.unwrap_or(PAGE_ITEMS_DEFAULT))
        .ok()
        .filter(|size| (1..=PAGE_ITEMS_MAX).contains(size));
    size.ok_or_else(|| Failure::invalid(format!("`first` must be between 1 and {PAGE_ITEMS_MAX}")))
}
