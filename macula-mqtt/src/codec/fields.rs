//! Decoding of MQTT data types: integers, UTF-8 strings and binary data (section 1.5).

use super::Fault;

/// A cursor over the unread part of a packet.
#[derive(Debug)]
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn take(&mut self, length: usize) -> Result<&'a [u8], Fault> {
        let (taken, rest) =
            self.0.split_at_checked(length).ok_or(Fault::malformed("the packet is too short"))?;
        self.0 = rest;
        Ok(taken)
    }

    pub(super) fn u8(&mut self) -> Result<u8, Fault> {
        Ok(self.take(1)?[0])
    }

    pub(super) fn u16(&mut self) -> Result<u16, Fault> {
        let bytes = self.take(2)?;
        Ok(u16::from_be_bytes([bytes[0], bytes[1]]))
    }

    pub(super) fn u32(&mut self) -> Result<u32, Fault> {
        let bytes = self.take(4)?;
        Ok(u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    }

    /// Reads a Variable Byte Integer, which must have its shortest encoding (section 1.5.5).
    pub(super) fn variable(&mut self) -> Result<u32, Fault> {
        let mut number = 0;
        for at in 0..4 {
            let byte = self.u8()?;
            if at > 0 && byte == 0 {
                return Err(Fault::malformed("variable byte integer has a redundant byte"));
            }
            number |= u32::from(byte & 0x7F) << (7 * at);
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(Fault::malformed("variable byte integer is longer than 4 bytes"))
    }

    pub(super) fn binary(&mut self) -> Result<&'a [u8], Fault> {
        let length = self.u16()?;
        self.take(length.into())
    }

    pub(super) fn text(&mut self) -> Result<&'a str, Fault> {
        let text =
            str::from_utf8(self.binary()?).map_err(|_| Fault::malformed("string is not valid UTF-8"))?;
        if text.contains('\0') {
            return Err(Fault::malformed("string contains U+0000"));
        }
        Ok(text)
    }

    /// Reads a Packet Identifier, which must not be 0.
    pub(super) fn packet_id(&mut self) -> Result<u16, Fault> {
        match self.u16()? {
            0 => Err(Fault::protocol("packet identifier must not be 0")),
            id => Ok(id),
        }
    }

    /// Fails if any bytes remain.
    pub(super) fn end(&self) -> Result<(), Fault> {
        if self.is_empty() { Ok(()) } else { Err(Fault::malformed("trailing bytes after the last field")) }
    }
}
