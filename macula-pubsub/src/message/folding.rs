//! Encodes headers so that no frame or record has more than [`HEADERS_MAX`], which older releases would reject.
//!
//! Beyond that number, the system headers go first, because those releases act on them. The last place is taken by
//! one header that holds all the remaining ones.

use bytes::{Buf as _, BufMut as _, Bytes};
use macula_proto::wire::PublishHeader;

use super::{ALL_HEADERS_MAX, HEADERS_MAX, Headers, is_system};

/// Name of the header that holds the others. Each is the length of its name, the length of its value (both 16 bits,
/// big-endian), the name and the value.
const FOLDED: &str = "folded-headers";

/// Maximum number of bytes that folding adds to the names and values.
pub(super) const OVERHEAD_BYTES_MAX: usize = FOLDED.len() + 4 * (ALL_HEADERS_MAX - HEADERS_MAX + 1);

impl Headers {
    /// Encodes headers that are within the [limits](super::Payload::check).
    pub fn to_wire(&self) -> Vec<PublishHeader> {
        let encode =
            |(name, value): (&str, &Bytes)| PublishHeader { name: name.into(), value: value.clone() };
        let mut headers: Vec<_> = self.iter().map(encode).collect();
        if self.needs_folding() {
            headers.sort_by_key(|header| !is_system(&header.name));
            let value = fold(&headers.split_off(HEADERS_MAX - 1));
            headers.push(PublishHeader { name: FOLDED.into(), value });
        }
        headers
    }

    /// Decodes headers. The caller must [check](super::Payload::check) them against the limits.
    pub fn from_wire(mut headers: Vec<PublishHeader>) -> Self {
        let last = headers.last().filter(|last| headers.len() == HEADERS_MAX && last.name == FOLDED);
        if let Some(unfolded) = last.and_then(|last| unfold(last.value.clone())) {
            headers.pop();
            headers.extend(unfolded);
        }
        Self::new(headers.into_iter().map(|header| (header.name.into(), header.value)).collect())
    }

    /// Returns whether there are too many headers, or a receiver would take the last one for folded headers.
    pub(super) fn needs_folding(&self) -> bool {
        self.len() > HEADERS_MAX
            || (self.len() == HEADERS_MAX && self.iter().last().is_some_and(|(name, _)| name == FOLDED))
    }
}

fn fold(headers: &[PublishHeader]) -> Bytes {
    let mut folded = Vec::new();
    for PublishHeader { name, value } in headers {
        folded.put_u16(name.len() as u16);
        folded.put_u16(value.len() as u16);
        folded.put_slice(name.as_bytes());
        folded.put_slice(value);
    }
    folded.into()
}

fn unfold(mut folded: Bytes) -> Option<Vec<PublishHeader>> {
    let mut headers = Vec::new();
    while headers.len() < ALL_HEADERS_MAX {
        let name_bytes = usize::from(folded.try_get_u16().ok()?);
        let value_bytes = usize::from(folded.try_get_u16().ok()?);
        if folded.len() < name_bytes + value_bytes {
            return None;
        }
        let name = String::from_utf8(folded.split_to(name_bytes).into()).ok()?;
        headers.push(PublishHeader { name, value: folded.split_to(value_bytes) });
        if folded.is_empty() {
            return Some(headers);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HEADERS_BYTES_MAX, MESSAGE_ID, Payload, PayloadError};

    fn with_headers(payload: Payload, count: usize) -> Payload {
        (0..count).fold(payload, |payload, n| payload.header(&format!("h{n}"), n.to_string()))
    }

    #[test]
    fn system_headers_have_their_own_limit() {
        let full = with_headers(Payload::default(), HEADERS_MAX);
        let with_marks = |count| (0..count).fold(full.clone(), |payload, _| payload.header("mqtt-qos", "1"));
        assert_eq!(with_marks(16).check(), Ok(()));
        assert_eq!(with_marks(17).check(), Err(PayloadError::Headers(49)));
        assert_eq!(with_marks(1).header("more", "").check(), Err(PayloadError::Headers(33)));
    }

    #[test]
    fn folded_headers_are_within_the_limits_of_older_releases() {
        let marked = (0..15).fold(Payload::default(), |payload, _| payload.header("mqtt-qos", "1"));
        let padded = |bytes| with_headers(marked.clone(), 31).header("pad", vec![0; bytes]).id("a");
        let largest = (0..HEADERS_BYTES_MAX).rev().map(padded).find(|it| it.check().is_ok()).unwrap();
        let wire = largest.headers.to_wire();
        assert_eq!(wire.len(), HEADERS_MAX);
        assert_eq!(wire.iter().map(|it| it.name.len() + it.value.len()).sum::<usize>(), HEADERS_BYTES_MAX);
        assert!(wire.iter().any(|header| header.name == MESSAGE_ID));
    }

    #[test]
    fn headers_survive_the_wire() {
        let lookalike = fold(&[PublishHeader { name: "plugin-path".into(), value: "a".into() }]);
        for payload in [
            with_headers(Payload::default(), HEADERS_MAX),
            with_headers(Payload::default().id("a"), HEADERS_MAX),
            with_headers(Payload::default(), HEADERS_MAX - 1).header(FOLDED, lookalike),
        ] {
            assert_eq!(Headers::from_wire(payload.headers.to_wire()), payload.headers);
        }
    }

    #[test]
    fn invalid_values_are_not_unfolded() {
        for value in [&b""[..], b"\0", b"\0\x01\0\x01a", b"\0\x01\0\0\xff", &[0; 4 * 49]] {
            assert_eq!(unfold(Bytes::copy_from_slice(value)), None, "{value:?}");
        }
    }
}
