//! Moved to `macula-trust`.

#[cfg(feature = "testing")]
pub(crate) use macula_trust::KeyRing;
