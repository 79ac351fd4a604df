//! Replacement for the `display-more` crate, limited to the API that openraft uses.
//!
//! The original also formats timestamps, which pulls in the time zone database and 14 more crates.
//!
//! ```
//! use display_more::{DisplayOptionExt as _, DisplaySliceExt as _};
//!
//! assert_eq!(Some(7).display().to_string(), "7");
//! assert_eq!([1, 2, 3, 4, 5, 6].display().to_string(), "[1,2,3,4,..,6]");
//! ```

use std::collections::BTreeSet;
use std::fmt::{Display, from_fn};

/// Default maximum number of list items to display.
const SHOWN_MAX: usize = 5;

/// Displays an `Option` as its value or as `None`.
pub trait DisplayOptionExt {
    /// Returns a value that implements `Display`.
    fn display(&self) -> impl Display;
}

impl<T: Display> DisplayOptionExt for Option<T> {
    fn display(&self) -> impl Display {
        from_fn(move |f| match self {
            Some(value) => value.fmt(f),
            None => f.write_str("None"),
        })
    }
}

/// Displays a `Result` as `Ok(…)` or `Err(…)`.
pub trait DisplayResultExt {
    /// Returns a value that implements `Display`.
    fn display(&self) -> impl Display;
}

impl<T: Display, E: Display> DisplayResultExt for Result<T, E> {
    fn display(&self) -> impl Display {
        from_fn(move |f| match self {
            Ok(value) => write!(f, "Ok({value})"),
            Err(error) => write!(f, "Err({error})"),
        })
    }
}

/// Displays a slice, abbreviated if it is long.
pub trait DisplaySliceExt {
    /// Displays at most five items: the first ones and the last.
    fn display(&self) -> impl Display {
        self.display_n(SHOWN_MAX)
    }

    /// Like [`display`](Self::display), with a custom limit of at least 1.
    fn display_n(&self, shown_max: usize) -> impl Display;
}

impl<T: Display> DisplaySliceExt for [T] {
    fn display_n(&self, shown_max: usize) -> impl Display {
        list(self.iter(), shown_max)
    }
}

/// Displays a set, abbreviated if it is large.
pub trait DisplayBTreeSetExt {
    /// Displays at most five items: the first ones and the last.
    fn display(&self) -> impl Display;
}

impl<T: Display> DisplayBTreeSetExt for BTreeSet<T> {
    fn display(&self) -> impl Display {
        list(self.iter(), SHOWN_MAX)
    }
}

fn list(items: impl ExactSizeIterator<Item: Display> + Clone, shown_max: usize) -> impl Display {
    from_fn(move |f| {
        let is_cut = items.len() > shown_max;
        f.write_str("[")?;
        for (index, item) in items.clone().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            if !is_cut || index + 1 < shown_max || index + 1 == items.len() {
                write!(f, "{comma}{item}")?;
            } else if index + 1 == shown_max {
                write!(f, "{comma}..")?;
            }
        }
        f.write_str("]")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_are_abbreviated() {
        let shown = |count: u8, shown_max| (1..=count).collect::<Vec<_>>().display_n(shown_max).to_string();
        assert_eq!([shown(0, 3), shown(3, 3), shown(9, 3)], ["[]", "[1,2,3]", "[1,2,..,9]"]);
        assert_eq!(BTreeSet::from([2, 1]).display().to_string(), "[1,2]");
    }

    #[test]
    fn none_and_err_are_displayed() {
        let none: Option<u8> = None;
        let failed: Result<u8, &str> = Err("full");
        assert_eq!(
            (none.display().to_string(), failed.display().to_string()),
            ("None".into(), "Err(full)".into())
        );
    }
}
