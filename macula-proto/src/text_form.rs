//! Conversions for types that implement `FromStr` and `Display`.

/// Implements `TryFrom` for owned and borrowed strings, in terms of `FromStr`.
#[doc(hidden)]
#[macro_export]
macro_rules! try_from_text {
    ($name:ty) => {
        $crate::try_from_text!($name: &str, &String, String);
    };
    ($name:ty: $($text:ty),+) => {$(
        impl TryFrom<$text> for $name {
            type Error = <Self as ::std::str::FromStr>::Err;

            fn try_from(text: $text) -> Result<Self, Self::Error> {
                text.parse()
            }
        }
    )+};
}

/// Implements `Serialize` and `Deserialize` in terms of `Display` and `FromStr`. The calling crate must depend on serde.
#[doc(hidden)]
#[macro_export]
macro_rules! serde_as_text {
    ($name:ty) => {
        impl ::serde::Serialize for $name {
            fn serialize<S: ::serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> ::serde::Deserialize<'de> for $name {
            fn deserialize<D: ::serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <String as ::serde::Deserialize>::deserialize(deserializer)?;
                text.parse().map_err(<D::Error as ::serde::de::Error>::custom)
            }
        }
    };
}
