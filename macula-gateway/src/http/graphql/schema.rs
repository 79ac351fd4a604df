//! The GraphQL schema. Doc comments in these modules become its descriptions, which `docs/schema.graphql` repeats.
//!
//! Arguments with a default are nullable, because juniper otherwise refuses nullable variables for them.

mod content;
mod log;
mod message;
mod mutation;
mod query;
mod reads;
mod state;
mod subscription;

use std::sync::LazyLock;

use juniper::RootNode;
use macula_http::Failure;

use self::mutation::Mutation;
use self::query::Query;
pub(super) use self::reads::Reads;
use self::subscription::Subscription;
use super::cost::SELECTIONS_MAX;
use super::errors::ResolverError;
use super::scalars::{Long, Scalar};

/// Maximum nesting of fields, fragments and input values. The standard introspection query needs 18 levels.
const DEPTH_MAX: usize = 24;

/// Maximum number of lexical tokens in a document, which bounds the time to validate it.
pub(super) const TOKENS_MAX: usize = 5_000;

pub(super) static SCHEMA: LazyLock<RootNode<Query, Mutation, Subscription, Scalar>> = LazyLock::new(|| {
    RootNode::new_with_scalar_value(Query, Mutation, Subscription)
        .limit_depth(DEPTH_MAX)
        .limit_tokens(TOKENS_MAX)
        .limit_fields(SELECTIONS_MAX)
});

/// The result of a top-level field. It is nullable, so that a failure does not discard the other fields' results.
type RootResult<T> = Result<Option<T>, ResolverError>;

/// Converts the argument `name`, which must not be negative.
fn unsigned(name: &str, value: Long) -> Result<u64, Failure> {
    value.to_u64().ok_or_else(|| Failure::invalid(format!("`{name}` must be between 0 and {}", u64::MAX)))
}

#[cfg(test)]
mod tests {
    use juniper::meta::MetaType;

    use super::super::cost::INTROSPECTION_LISTS;
    use super::*;

    #[test]
    fn introspection_estimates_cover_the_schema() {
        let check = |list: &str, length: usize| {
            let (_, bound) = INTROSPECTION_LISTS.iter().find(|(name, _)| *name == list).unwrap();
            assert!(length <= *bound, "`{list}` can have {length} items");
        };
        let types = SCHEMA.schema.concrete_type_list();
        check("types", types.len());
        check("directives", SCHEMA.schema.directive_list().len());
        for meta in types {
            match meta {
                MetaType::Object(object) => {
                    check(
                        "fields",
                        object.fields.iter().filter(|field| !field.name.starts_with("__")).count(),
                    );
                    check("interfaces", object.interface_names.len());
                    for field in &object.fields {
                        check("args", field.arguments.as_ref().map_or(0, Vec::len));
                    }
                }
                MetaType::InputObject(input) => check("inputFields", input.input_fields.len()),
                MetaType::Enum(values) => check("enumValues", values.values.len()),
                MetaType::Interface(_) | MetaType::Union(_) => {
                    check("possibleTypes", SCHEMA.schema.possible_types(meta).len());
                }
                _ => {}
            }
        }
    }
}
