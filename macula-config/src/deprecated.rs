//! Former names of public items.

use crate::data_dir::BaseDirs;
use crate::{Key, Raw};

#[deprecated(since = "0.2.0", note = "renamed to `BaseDirs`")]
#[doc(hidden)]
pub type Places = BaseDirs;

impl Key {
    #[deprecated(since = "0.2.0", note = "renamed to `unit_warning`")]
    #[doc(hidden)]
    pub fn doubt(&self, raw: &Raw) -> Option<String> {
        self.unit_warning(raw)
    }
}
