//! Measures an operation before it runs, with its fragments and variables expanded.
//!
//! The document has not been validated yet, so fragments may be unknown or cyclic. `@skip` and `@include` are
//! ignored, which can only overestimate.

use std::collections::HashMap;

use juniper::{Definition, InputValue, Selection};
use macula_http::Failure;

use super::scalars::Scalar;

/// Maximum number of fields and fragment spreads in an operation.
pub(super) const SELECTIONS_MAX: usize = 1_000;

/// Allowance for a field's punctuation and a value of fixed size, such as a number.
const FIELD_BYTES: usize = 24;

/// Allowance for a description in an introspection response.
const DESCRIPTION_BYTES: usize = 128;

/// Upper bounds for the lists of the introspection schema, which a test compares with the schema.
pub(super) const INTROSPECTION_LISTS: [(&str, usize); 8] = [
    ("types", 36),
    ("directives", 6),
    ("fields", 12),
    ("inputFields", 6),
    ("enumValues", 20),
    ("args", 6),
    ("interfaces", 1),
    ("possibleTypes", 1),
];

/// The resources that an operation needs.
#[derive(Debug, Default)]
pub(super) struct Cost {
    pub(super) root_fields: Vec<RootField>,
    /// Size of all arguments and response keys, counting each use of a variable or fragment.
    pub(super) request_bytes: usize,
    /// Estimated size of the introspection results, which juniper produces without our resolvers.
    pub(super) introspection_bytes: usize,
    /// By field name, the response size of one object without its variable-length values.
    pub(super) object_bytes: HashMap<String, usize>,
}

/// A top-level field of an operation.
#[derive(Debug)]
pub(super) struct RootField {
    pub(super) name: String,
    /// The alias, or else the name.
    pub(super) key: String,
    pub(super) is_in_fragment: bool,
}

/// The part of an operation that contains a selection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Root,
    RootFragment,
    Data,
    Introspection,
}

struct Walk<'a> {
    fragments: HashMap<&'a str, &'a [Selection<'a, Scalar>]>,
    variable_bytes: &'a HashMap<&'a str, usize>,
    /// The fragments that are being expanded.
    open_fragments: Vec<&'a str>,
    selections: usize,
    cost: Cost,
}

impl Cost {
    /// Measures the operation of `document` that has these `selections`.
    pub(super) fn of<'a>(
        document: &'a [Definition<'a, Scalar>],
        selections: &'a [Selection<'a, Scalar>],
        variable_bytes: &'a HashMap<&'a str, usize>,
    ) -> Result<Self, Failure> {
        let fragments = document.iter().filter_map(|definition| match definition {
            Definition::Fragment(fragment) => {
                Some((fragment.item.name.item, &fragment.item.selection_set[..]))
            }
            Definition::Operation(_) => None,
        });
        let mut walk = Walk {
            fragments: fragments.collect(),
            variable_bytes,
            open_fragments: Vec::new(),
            selections: 0,
            cost: Self::default(),
        };
        walk.selections(selections, Scope::Root)?;
        Ok(walk.cost)
    }
}

impl<'a> Walk<'a> {
    /// Records the cost of `selections`, and returns the size of their response.
    fn selections(
        &mut self,
        selections: &'a [Selection<'a, Scalar>],
        scope: Scope,
    ) -> Result<usize, Failure> {
        let fragment_scope = if scope == Scope::Root { Scope::RootFragment } else { scope };
        let mut total = 0_usize;
        for selection in selections {
            self.selections += 1;
            if self.selections > SELECTIONS_MAX {
                let why = format!("the operation exceeds the limit of {SELECTIONS_MAX} fields and fragments");
                return Err(Failure::invalid(why));
            }
            check_directives(selection)?;
            let bytes = match selection {
                Selection::Field(field) => {
                    let field = &field.item;
                    let key = field.alias.as_ref().unwrap_or(&field.name).item;
                    let arguments = field.arguments.iter().flat_map(|arguments| &arguments.item.items);
                    let argument_bytes: usize =
                        arguments.map(|(_, value)| self.input_bytes(&value.item)).sum();
                    self.cost.request_bytes += key.len() + argument_bytes;
                    self.field(
                        field.name.item,
                        key,
                        field.selection_set.as_deref().unwrap_or_default(),
                        scope,
                    )?
                }
                Selection::InlineFragment(fragment) => {
                    self.selections(&fragment.item.selection_set, fragment_scope)?
                }
                Selection::FragmentSpread(spread) => self.spread(spread.item.name.item, fragment_scope)?,
            };
            total = total.saturating_add(bytes);
        }
        Ok(total)
    }

    fn field(
        &mut self,
        name: &str,
        key: &str,
        children: &'a [Selection<'a, Scalar>],
        scope: Scope,
    ) -> Result<usize, Failure> {
        let own_bytes = key.len() + FIELD_BYTES;
        if scope == Scope::Introspection {
            if name == "description" {
                return Ok(own_bytes + DESCRIPTION_BYTES);
            }
            let items =
                INTROSPECTION_LISTS.iter().find(|(list, _)| *list == name).map_or(1, |(_, items)| *items);
            return Ok(self.selections(children, scope)?.saturating_mul(items).saturating_add(own_bytes));
        }
        if scope != Scope::Data {
            let is_in_fragment = scope == Scope::RootFragment;
            self.cost.root_fields.push(RootField {
                name: name.to_owned(),
                key: key.to_owned(),
                is_in_fragment,
            });
        }
        if matches!(name, "__schema" | "__type") {
            let bytes = self.selections(children, Scope::Introspection)?;
            self.cost.introspection_bytes = self.cost.introspection_bytes.saturating_add(bytes);
            return Ok(own_bytes);
        }
        let bytes = self.selections(children, Scope::Data)?;
        if !children.is_empty() {
            let largest = self.cost.object_bytes.entry(name.to_owned()).or_default();
            *largest = bytes.max(*largest);
        }
        Ok(own_bytes + bytes)
    }

    /// Expands a fragment. An unknown or cyclic one is skipped, and validation reports it later.
    fn spread(&mut self, name: &'a str, scope: Scope) -> Result<usize, Failure> {
        let selections = self.fragments.get(name).filter(|_| !self.open_fragments.contains(&name));
        let Some(&selections) = selections else { return Ok(0) };
        self.open_fragments.push(name);
        let bytes = self.selections(selections, scope);
        self.open_fragments.pop();
        bytes
    }

    fn input_bytes(&self, value: &InputValue<Scalar>) -> usize {
        match value {
            InputValue::Variable(name) => self.variable_bytes.get(name.as_str()).copied().unwrap_or(0),
            InputValue::Scalar(Scalar::String(text)) => text.len(),
            InputValue::List(items) => items.iter().map(|item| 1 + self.input_bytes(&item.item)).sum(),
            InputValue::Object(members) => {
                members.iter().map(|(_, value)| 1 + self.input_bytes(&value.item)).sum()
            }
            _ => 1,
        }
    }
}

/// Allows at most as many directives as `@skip` and `@include`. juniper evaluates repeated ones for each list item.
fn check_directives(selection: &Selection<'_, Scalar>) -> Result<(), Failure> {
    let directives = match selection {
        Selection::Field(field) => &field.item.directives,
        Selection::InlineFragment(fragment) => &fragment.item.directives,
        Selection::FragmentSpread(spread) => &spread.item.directives,
    };
    if directives.as_ref().is_some_and(|directives| directives.len() > 2) {
        return Err(Failure::invalid(
            "a field or fragment takes only the directives `@skip` and `@include`, once each",
        ));
    }
    Ok(())
}
