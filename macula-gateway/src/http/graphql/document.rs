//! Parses a document, and refuses those on which juniper would panic or allocate without bound.

use juniper::parser::{Lexer, ScalarToken, StringLiteral, Token, parse_document_source};
use juniper::{Definition, GraphQLError, Operation};
use macula_http::Failure;

use super::errors::Errors;
use super::scalars::Scalar;
use super::schema::{SCHEMA, TOKENS_MAX};

// Validation repeats names in its errors, and reports an error in a fragment once for each operation.
const NAME_BYTES_MAX: usize = 128;
const OPERATIONS_MAX: usize = 32;

pub(super) fn parse(source: &str) -> Result<Vec<Definition<'_, Scalar>>, Errors> {
    // The parser reports lexical errors and an excess of tokens.
    for token in Lexer::new(source).map_while(Result::ok).take(TOKENS_MAX + 1) {
        check_token(token.item)?;
    }
    let document = parse_document_source(source, &SCHEMA.schema).map_err(GraphQLError::from)?;
    if operations(&document).count() > OPERATIONS_MAX {
        let why = format!("the document exceeds the limit of {OPERATIONS_MAX} operations");
        return Err(Failure::invalid(why).into());
    }
    operations(&document).try_for_each(check_variable_types)?;
    Ok(document)
}

/// Returns the operation with this name, or the only one.
pub(super) fn select<'d, 'a>(
    document: &'d [Definition<'a, Scalar>],
    name: Option<&str>,
) -> Result<&'d Operation<'a, Scalar>, GraphQLError> {
    let mut operations = operations(document);
    if name.is_some() {
        let named = operations.find(|operation| operation.name.as_ref().map(|name| name.item) == name);
        return named.ok_or(GraphQLError::UnknownOperationName);
    }
    let first = operations.next().ok_or(GraphQLError::NoOperationProvided)?;
    if operations.next().is_some() { Err(GraphQLError::MultipleOperationsProvided) } else { Ok(first) }
}

fn operations<'d, 'a>(
    document: &'d [Definition<'a, Scalar>],
) -> impl Iterator<Item = &'d Operation<'a, Scalar>> {
    document.iter().filter_map(|definition| match definition {
        Definition::Operation(operation) => Some(&operation.item),
        Definition::Fragment(_) => None,
    })
}

fn check_token(token: Token<'_>) -> Result<(), Failure> {
    match token {
        Token::Name(name) if name.len() > NAME_BYTES_MAX => Err(Failure::invalid(format!(
            "the name `{name:.32}…` exceeds the limit of {NAME_BYTES_MAX} bytes"
        ))),
        // juniper takes any Unicode space for indentation, and then cuts through it.
        Token::Scalar(ScalarToken::String(StringLiteral::Block(text)))
            if text
                .lines()
                .any(|line| line.chars().take_while(|c| c.is_whitespace()).any(|c| !c.is_ascii())) =>
        {
            Err(Failure::invalid("a line of a block string starts with a space that is not ASCII")
                .hint(Some("pass the text in a variable")))
        }
        _ => Ok(()),
    }
}

/// Refuses variables of unknown types, on which juniper panics if they have a default.
fn check_variable_types(operation: &Operation<'_, Scalar>) -> Result<(), Failure> {
    for (name, definition) in operation.variables_definition.iter().flat_map(|all| all.item.iter()) {
        let type_name = definition.var_type.item.innermost_name();
        if SCHEMA.schema.concrete_type_by_name(type_name).is_none() {
            return Err(Failure::invalid(format!(
                "variable `${}` has the unknown type `{type_name}`",
                name.item
            )));
        }
    }
    Ok(())
}
