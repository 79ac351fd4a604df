//! The canonical binary encoding of shared state, used both on the wire and on disk.
//!
//! Integers are protobuf varints and lists are length-prefixed. Sorted collections are encoded in order and
//! decoders reject any other order, so equal values have equal encodings. Lengths are checked against the
//! remaining input before allocating, which limits a decoded delta to 20 times its encoded size.

use bytes::Bytes;

/// The reason why a message or a stored record was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct DecodeError(pub(crate) &'static str);

pub(crate) trait Encode {
    fn encode(&self, out: &mut Vec<u8>);

    fn to_bytes(&self) -> Bytes {
        let mut out = Vec::new();
        self.encode(&mut out);
        out.into()
    }
}

pub(crate) trait Decode: Sized {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError>;

    /// Decodes a value and rejects trailing bytes.
    fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut from = Reader(bytes);
        let value = Self::decode(&mut from)?;
        from.end()?;
        Ok(value)
    }
}

/// A cursor over the remaining input.
#[derive(Debug, Clone)]
pub(crate) struct Reader(pub(crate) Bytes);

impl Reader {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn end(&self) -> Result<(), DecodeError> {
        if self.is_empty() { Ok(()) } else { Err(DecodeError("trailing bytes")) }
    }

    pub(crate) fn byte(&mut self) -> Result<u8, DecodeError> {
        Ok(self.take(1)?[0])
    }

    pub(crate) fn fixed(&mut self) -> Result<u64, DecodeError> {
        let bytes = self.take(8)?;
        Ok(u64::from_be_bytes(bytes.as_ref().try_into().expect("slice is 8 bytes long")))
    }

    /// Reads a length-prefixed byte string without copying. The result keeps the whole input buffer alive.
    pub(crate) fn part(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.length(1)?;
        self.take(length)
    }

    fn take(&mut self, length: usize) -> Result<Bytes, DecodeError> {
        if length > self.0.len() {
            return Err(DecodeError("unexpected end of input"));
        }
        Ok(self.0.split_to(length))
    }

    /// Reads the length of a list whose elements take at least `least` bytes each.
    pub(crate) fn length(&mut self, least: usize) -> Result<usize, DecodeError> {
        let length = usize::try_from(u64::decode(self)?).map_err(|_| DecodeError("list too long"))?;
        let fits = length.checked_mul(least).is_some_and(|bytes| bytes <= self.0.len());
        if fits { Ok(length) } else { Err(DecodeError("list length exceeds the remaining input")) }
    }
}

impl Encode for u64 {
    fn encode(&self, out: &mut Vec<u8>) {
        prost::encoding::encode_varint(*self, out);
    }
}

impl Decode for u64 {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        let before = from.0.len();
        let value = prost::encoding::decode_varint(&mut from.0).map_err(|_| DecodeError("invalid varint"))?;
        let is_shortest = before - from.0.len() == prost::encoding::encoded_len_varint(value);
        if is_shortest { Ok(value) } else { Err(DecodeError("non-canonical varint")) }
    }
}

impl Encode for Bytes {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as u64).encode(out);
        out.extend_from_slice(self);
    }
}

impl Decode for Bytes {
    /// Copies the bytes, so that a long-lived value does not pin the receive buffer.
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self::copy_from_slice(&from.part()?))
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as u64).encode(out);
        self.iter().for_each(|element| element.encode(out));
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.is_some()));
        if let Some(value) = self {
            value.encode(out);
        }
    }
}

impl<T: Decode> Decode for Option<T> {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        match from.byte()? {
            0 => Ok(None),
            1 => T::decode(from).map(Some),
            _ => Err(DecodeError("invalid option tag")),
        }
    }
}

impl Encode for bool {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }
}

impl Decode for bool {
    fn decode(from: &mut Reader) -> Result<Self, DecodeError> {
        match from.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError("invalid boolean")),
        }
    }
}

/// Reads a list whose keys must be strictly ascending.
pub(crate) fn sorted<T: Decode, K: Ord>(
    from: &mut Reader,
    least: usize,
    key: impl Fn(&T) -> &K,
) -> Result<Vec<T>, DecodeError> {
    let length = from.length(least)?;
    let mut all: Vec<T> = Vec::with_capacity(length);
    for _ in 0..length {
        let element = T::decode(from)?;
        if all.last().is_some_and(|last| key(last) >= key(&element)) {
            return Err(DecodeError("list is not sorted"));
        }
        all.push(element);
    }
    Ok(all)
}
