//! Node contact information and its wire encoding.

use std::net::{IpAddr, SocketAddr};

use bytes::{BufMut, Bytes, BytesMut};

use crate::limits::CONTACT_ADDRS_MAX;
use crate::{IdError, NodeId, varint, wire};

/// A node id with the node's addresses, in order of preference.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Contact {
    /// The node's id.
    pub id: NodeId,
    /// The node's addresses, at most [`CONTACT_ADDRS_MAX`].
    pub addrs: Vec<SocketAddr>,
}

/// An error from decoding a contact.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ContactError {
    /// A required contact is absent.
    #[error("the contact is missing")]
    Missing,
    /// The node id is invalid.
    #[error("contact: {0}")]
    Id(IdError),
    /// The contact has too many addresses.
    #[error("contact has too many addresses (maximum {CONTACT_ADDRS_MAX})")]
    TooManyAddrs,
    /// The address list is malformed.
    #[error("a contact's address is truncated or has an unknown IP version")]
    Addrs,
}

crate::from_causes!(ContactError: Id(IdError));

impl Contact {
    /// Creates a contact with a single address.
    pub fn new(id: NodeId, addr: SocketAddr) -> Self {
        Self { id, addrs: vec![addr] }
    }

    /// Converts to the wire form, omitting addresses beyond [`CONTACT_ADDRS_MAX`].
    pub fn to_wire(&self) -> wire::Contact {
        wire::Contact { id: Bytes::copy_from_slice(self.id.as_bytes()), addrs: encode_addrs(&self.addrs) }
    }

    /// Returns the size of the [wire form](Self::to_wire) in bytes.
    pub fn wire_len(&self) -> usize {
        let addr_len = |addr: &SocketAddr| if addr.is_ipv4() { 1 + 4 + 2 } else { ADDR_BYTES_MAX };
        let addrs: usize = self.addrs.iter().take(CONTACT_ADDRS_MAX).map(addr_len).sum();
        // Tag and length of the id, and of the addresses if there are any.
        2 + self.id.as_bytes().len() + if addrs == 0 { 0 } else { 1 + varint::len(addrs as u64) + addrs }
    }

    /// Parses the wire form.
    ///
    /// # Errors
    /// Returns the first validation error.
    pub fn from_wire(message: Option<&wire::Contact>) -> Result<Self, ContactError> {
        let message = message.ok_or(ContactError::Missing)?;
        let id = NodeId::try_from(message.id.as_ref())?;
        Ok(Self { id, addrs: decode_addrs(&message.addrs)? })
    }
}

/// Encodes a list of addresses, omitting those beyond [`CONTACT_ADDRS_MAX`].
pub fn encode_addrs(addrs: &[SocketAddr]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(addrs.len().min(CONTACT_ADDRS_MAX) * ADDR_BYTES_MAX);
    addrs.iter().take(CONTACT_ADDRS_MAX).for_each(|addr| put_addr(&mut bytes, addr));
    bytes.freeze()
}

/// Decodes the output of [`encode_addrs`].
///
/// # Errors
/// Fails if the list is malformed or too long.
pub fn decode_addrs(mut bytes: &[u8]) -> Result<Vec<SocketAddr>, ContactError> {
    let mut addrs = Vec::new();
    while !bytes.is_empty() {
        if addrs.len() == CONTACT_ADDRS_MAX {
            return Err(ContactError::TooManyAddrs);
        }
        addrs.push(take_addr(&mut bytes).ok_or(ContactError::Addrs)?);
    }
    Ok(addrs)
}

/// Encoded size of an IPv6 address: version, address and port.
const ADDR_BYTES_MAX: usize = 1 + 16 + 2;

fn put_addr(out: &mut BytesMut, addr: &SocketAddr) {
    match addr.ip() {
        IpAddr::V4(ip) => {
            out.put_u8(4);
            out.put_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            out.put_u8(6);
            out.put_slice(&ip.octets());
        }
    }
    out.put_u16(addr.port());
}

fn take_addr(from: &mut &[u8]) -> Option<SocketAddr> {
    let ip = match from.split_off_first()? {
        4 => IpAddr::from(*take::<4>(from)?),
        6 => IpAddr::from(*take::<16>(from)?),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(*take(from)?)))
}

fn take<'a, const N: usize>(from: &mut &'a [u8]) -> Option<&'a [u8; N]> {
    let (taken, rest) = from.split_first_chunk()?;
    *from = rest;
    Some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn invalid_input_reports_the_violated_rule() {
        let good = Contact::new(NodeId::from_bytes([1; 32]), "127.0.0.1:4000".parse().unwrap()).to_wire();
        assert_eq!(Contact::from_wire(None), Err(ContactError::Missing));

        let mut short_id = good.clone();
        short_id.id = Bytes::from_static(b"short");
        assert_eq!(Contact::from_wire(Some(&short_id)), Err(ContactError::Id(IdError::Length(5))));

        let mut crowded = good.clone();
        crowded.addrs = good.addrs.repeat(9).into();
        assert_eq!(Contact::from_wire(Some(&crowded)), Err(ContactError::TooManyAddrs));

        let mut odd = good.clone();
        odd.addrs = Bytes::from_static(&[5, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Contact::from_wire(Some(&odd)), Err(ContactError::Addrs));

        for cut in 1..good.addrs.len() {
            let mut short = good.clone();
            short.addrs = good.addrs.slice(..cut);
            assert_eq!(Contact::from_wire(Some(&short)), Err(ContactError::Addrs), "{cut} bytes");
        }
    }

    #[test]
    fn addresses_past_the_limit_are_left_out() {
        let addr = SocketAddr::from(([127, 0, 0, 1], 4000));
        let crowded = Contact { id: NodeId::from_bytes([1; 32]), addrs: vec![addr; 9] };
        let decoded = Contact::from_wire(Some(&crowded.to_wire()));
        assert_eq!(decoded.map(|contact| contact.addrs.len()), Ok(8));
    }

    proptest! {
        #[test]
        fn round_trips(id: [u8; 32], ips: [IpAddr; 3], port: u16) {
            let addrs = ips.iter().map(|ip| SocketAddr::new(*ip, port)).collect();
            let contact = Contact { id: NodeId::from_bytes(id), addrs };
            prop_assert_eq!(Contact::from_wire(Some(&contact.to_wire())), Ok(contact));
        }
    }
}
