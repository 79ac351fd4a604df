//! The linearizability checker of [`macula_checker`].

pub use macula_checker::*;

use crate::objects::FencingToken;

impl From<FencingToken> for model::Token {
    fn from(token: FencingToken) -> Self {
        Self(token.epoch.0, token.index.0)
    }
}
