//! Names of elections, locks and logs.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use macula_proto::{Name, NameError};

macro_rules! name {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// Uses the same syntax as topics and procedures ([`Name`]), but has 1 to 255 bytes, in at most 16
        /// dot-separated segments of `[A-Za-z0-9_-]`.
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Name);

        impl $name {
            /// Returns the name as a string.
            pub fn as_str(&self) -> &str {
                self.0.as_str()
            }

            /// Returns the untyped name, as needed by [`FencedStore`](crate::FencedStore).
            pub const fn name(&self) -> &Name {
                &self.0
            }
        }

        impl From<Name> for $name {
            fn from(name: Name) -> Self {
                Self(name)
            }
        }

        impl FromStr for $name {
            type Err = NameError;

            fn from_str(name: &str) -> Result<Self, NameError> {
                name.parse::<Name>()?.for_object().map(Self)
            }
        }

        macula_proto::try_from_text!($name);
        macula_proto::serde_as_text!($name);

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                self.as_str()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0)
            }
        }
    };
}

name! {
    /// The name of an election.
    ElectionName
}

name! {
    /// The name of a lock. Locks and elections have separate namespaces.
    LockName
}

name! {
    /// The name of a log.
    LogName
}

name! {
    /// The name of a consumer, which is unique within its log.
    ConsumerName
}
