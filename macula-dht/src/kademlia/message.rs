//! Requests and responses, and their encoding.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{
    Contact, ContactError, Frame, FrameKind, IdError, Key, NodeId, ProtoError, UnixMillis, wire,
};
use prost::Message as _;

/// Maximum number of records in one store or notify request.
pub(super) const BATCH_RECORDS_MAX: usize = 32;

/// Maximum number of requests on one stream.
pub(super) const PIPELINED_MAX: usize = 64;

/// Maximum total size of the records in one message: the frame header size limit minus space for contacts.
pub(super) const RECORDS_BYTES_MAX: usize = 52 * 1024;

/// Maximum number of watcher ids in each list of a [`Stored`].
pub(super) const WATCHER_IDS_MAX: usize = 700;

/// Maximum number of contacts accepted in a response.
const CONTACTS_MAX: usize = 64;

/// A request from one node to another.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// Requests the contacts closest to a key, and optionally its records.
    Find(Find),
    /// Asks the receiver to store records. The receiver must verify their signatures.
    Store(Vec<wire::Signed>),
    /// Notifies a watcher of changed records. The receiver must verify their signatures.
    Notify(Vec<wire::Signed>),
}

/// The parameters of a [`Request::Find`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Find {
    /// The key to look up.
    pub key: Key,
    /// Whether to return records as well as contacts.
    pub records: bool,
    /// If set, the receiver pushes changes to the sender for this duration.
    pub watch: Option<Duration>,
    /// Paging cursor. Only records with a higher announcer id are returned.
    pub after: Option<NodeId>,
}

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Response {
    /// Answers [`Request::Find`].
    Found(Findings),
    /// Answers [`Request::Store`].
    Stored(Stored),
    /// Acknowledges a [`Request::Notify`] once the changes are visible to local watches. Lists the keys from
    /// the request that the responding node no longer watches.
    Notified(Vec<Key>),
}

/// The contents of a [`Response::Found`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Findings {
    /// The closest contacts that the sender knows, closest first.
    pub contacts: Vec<Contact>,
    /// Unverified records, including withdrawals.
    pub records: Vec<wire::Signed>,
    /// Total number of live records that the sender holds under the key.
    pub estimate: usize,
    /// Whether there are further pages.
    pub more: bool,
    /// Whether the watch is registered.
    pub watching: bool,
    /// The sender's wall-clock time, or 0 if not provided.
    pub unix: UnixMillis,
}

/// The contents of a [`Response::Stored`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Stored {
    /// The result for each record, in order.
    pub outcomes: Vec<StoreOutcome>,
    /// Watchers that acknowledged a change.
    pub told: Vec<NodeId>,
    /// Watchers that did not acknowledge in time.
    pub lapsed: Vec<NodeId>,
}

/// The result of storing one record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StoreOutcome {
    /// The reason for rejecting the record, or `None` if it was stored.
    pub refusal: Option<Refusal>,
    /// The holder's newer version of the record, if the one sent was outdated.
    pub newer: Option<wire::Signed>,
}

/// An error decoding a request or response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MessageError {
    /// The frame kind is not valid in this context.
    #[error("a directory message cannot be a {0} frame")]
    Kind(FrameKind),
    /// The header could not be decoded as the message for this frame kind.
    #[error("directory message: {0}")]
    Proto(ProtoError),
    /// An invalid id or key.
    #[error("directory message: {0}")]
    Id(IdError),
    /// An invalid contact.
    #[error("directory message: {0}")]
    Contact(ContactError),
    /// A list is longer than allowed.
    #[error("directory message: a list of {0} entries is too long")]
    TooMany(usize),
}

macula_proto::from_causes!(MessageError: Proto(ProtoError), Id(IdError), Contact(ContactError));

impl Request {
    /// Encodes the request as a frame that includes the sender's contact.
    ///
    /// # Errors
    /// [`ProtoError`] if the frame limits are exceeded. Requests built by this crate always fit.
    pub fn to_frame(&self, sender: &Contact) -> Result<Frame, ProtoError> {
        let sender = Some(sender.to_wire());
        match self {
            Self::Find(find) => {
                let header = wire::DhtFind {
                    sender,
                    key: bytes_of(find.key.as_bytes()),
                    records: find.records,
                    watch_ms: find.watch.map_or(0, millis),
                    after: find.after.map(|id| bytes_of(id.as_bytes())).unwrap_or_default(),
                };
                Frame::new(FrameKind::DHT_FIND, &header, Bytes::new())
            }
            Self::Store(records) => {
                let header = wire::DhtStore { sender, records: records.clone() };
                Frame::new(FrameKind::DHT_STORE, &header, Bytes::new())
            }
            Self::Notify(records) => {
                let header = wire::DhtNotify { sender, records: records.clone() };
                Frame::new(FrameKind::DHT_NOTIFY, &header, Bytes::new())
            }
        }
    }

    /// Returns the size in bytes of [the encoded frame](Self::to_frame), without encoding it.
    pub fn wire_len(&self, sender: &Contact) -> usize {
        let sender = field_len(sender.wire_len());
        let (kind, header) = match self {
            Self::Find(find) => {
                let watch = find.watch.map_or(0, millis);
                let watch =
                    if watch == 0 { 0 } else { 1 + prost::encoding::encoded_len_varint(watch.into()) };
                let after = if find.after.is_some() { ID_LEN } else { 0 };
                (FrameKind::DHT_FIND, ID_LEN + 2 * usize::from(find.records) + watch + after)
            }
            Self::Store(records) => (FrameKind::DHT_STORE, records_len(records)),
            Self::Notify(records) => (FrameKind::DHT_NOTIFY, records_len(records)),
        };
        Frame::wire_len_with(kind, sender + header, 0)
    }

    /// Decodes a request and the sender's contact, if present.
    ///
    /// # Errors
    /// [`MessageError`] if the frame is not a valid request.
    pub fn from_frame(frame: &Frame) -> Result<(Option<Contact>, Self), MessageError> {
        let contact = |sender: Option<wire::Contact>| {
            sender.map(|sender| Contact::from_wire(Some(&sender))).transpose().map_err(MessageError::from)
        };
        match frame.kind() {
            FrameKind::DHT_FIND => {
                let header: wire::DhtFind = frame.header()?;
                let watch = Duration::from_millis(header.watch_ms.into());
                let after = (!header.after.is_empty()).then(|| NodeId::try_from(header.after.as_ref()));
                let find = Find {
                    key: Key::try_from(header.key.as_ref())?,
                    records: header.records,
                    watch: (!watch.is_zero()).then_some(watch),
                    after: after.transpose()?,
                };
                Ok((contact(header.sender)?, Self::Find(find)))
            }
            FrameKind::DHT_STORE => {
                let header: wire::DhtStore = frame.header()?;
                at_most(header.records.len(), BATCH_RECORDS_MAX)?;
                Ok((contact(header.sender)?, Self::Store(header.records)))
            }
            FrameKind::DHT_NOTIFY => {
                let header: wire::DhtNotify = frame.header()?;
                at_most(header.records.len(), BATCH_RECORDS_MAX)?;
                Ok((contact(header.sender)?, Self::Notify(header.records)))
            }
            other => Err(MessageError::Kind(other)),
        }
    }
}

impl Response {
    /// Encodes the response as a frame.
    ///
    /// # Errors
    /// [`ProtoError`] if the frame limits are exceeded. Responses built by this crate always fit.
    pub fn to_frame(&self) -> Result<Frame, ProtoError> {
        match self {
            Self::Found(found) => Frame::new(FrameKind::DHT_FOUND, &found.to_wire(), Bytes::new()),
            Self::Stored(stored) => Frame::new(FrameKind::DHT_STORED, &stored.to_wire(), Bytes::new()),
            Self::Notified(unwatched) => {
                let unwatched = unwatched.iter().map(|key| bytes_of(key.as_bytes())).collect();
                Frame::new(FrameKind::DHT_NOTIFIED, &wire::DhtNotified { unwatched }, Bytes::new())
            }
        }
    }

    /// Returns the size in bytes of [the encoded frame](Self::to_frame). Common responses are measured
    /// without encoding.
    pub fn wire_len(&self) -> usize {
        let (kind, header) = match self {
            Self::Found(found) => (FrameKind::DHT_FOUND, found.wire_len()),
            Self::Stored(stored) => (FrameKind::DHT_STORED, stored.to_wire().encoded_len()),
            Self::Notified(unwatched) => (FrameKind::DHT_NOTIFIED, unwatched.len() * ID_LEN),
        };
        Frame::wire_len_with(kind, header, 0)
    }

    /// Decodes a response.
    ///
    /// # Errors
    /// [`MessageError`] if the frame is not a valid response.
    pub fn from_frame(frame: &Frame) -> Result<Self, MessageError> {
        match frame.kind() {
            FrameKind::DHT_FOUND => Findings::from_wire(frame.header()?).map(Self::Found),
            FrameKind::DHT_STORED => Stored::from_wire(frame.header()?).map(Self::Stored),
            FrameKind::DHT_NOTIFIED => {
                let header: wire::DhtNotified = frame.header()?;
                at_most(header.unwatched.len(), BATCH_RECORDS_MAX)?;
                let keys = header.unwatched.iter().map(|key| Key::try_from(key.as_ref()));
                Ok(Self::Notified(keys.collect::<Result<_, _>>()?))
            }
            other => Err(MessageError::Kind(other)),
        }
    }
}

impl Findings {
    fn wire_len(&self) -> usize {
        let contacts: usize = self.contacts.iter().map(|contact| field_len(contact.wire_len())).sum();
        let estimate = u32::try_from(self.estimate).unwrap_or(u32::MAX);
        let estimate =
            if estimate == 0 { 0 } else { 1 + prost::encoding::encoded_len_varint(estimate.into()) };
        contacts
            + records_len(&self.records)
            + estimate
            + 2 * (usize::from(self.more) + usize::from(self.watching))
            + if self.unix.0 == 0 { 0 } else { 1 + prost::encoding::encoded_len_varint(self.unix.0) }
    }

    fn to_wire(&self) -> wire::DhtFound {
        wire::DhtFound {
            contacts: self.contacts.iter().map(Contact::to_wire).collect(),
            records: self.records.clone(),
            estimate: u32::try_from(self.estimate).unwrap_or(u32::MAX),
            more: self.more,
            watching: self.watching,
            unix_ms: self.unix.0,
        }
    }

    fn from_wire(message: wire::DhtFound) -> Result<Self, MessageError> {
        at_most(message.contacts.len(), CONTACTS_MAX)?;
        let contacts = message.contacts.iter().map(|contact| Contact::from_wire(Some(contact)));
        Ok(Self {
            contacts: contacts.collect::<Result<_, _>>()?,
            records: message.records,
            estimate: message.estimate as usize,
            more: message.more,
            watching: message.watching,
            unix: UnixMillis(message.unix_ms),
        })
    }
}

impl Stored {
    fn to_wire(&self) -> wire::DhtStored {
        let outcome = |outcome: &StoreOutcome| wire::DhtStoreOutcome {
            refusal: outcome.refusal.map_or(0, Refusal::code),
            newer: outcome.newer.clone(),
        };
        wire::DhtStored {
            outcomes: self.outcomes.iter().map(outcome).collect(),
            told: ids_to_wire(&self.told),
            lapsed: ids_to_wire(&self.lapsed),
        }
    }

    fn from_wire(message: wire::DhtStored) -> Result<Self, MessageError> {
        at_most(message.outcomes.len(), BATCH_RECORDS_MAX)?;
        let outcome = |outcome: wire::DhtStoreOutcome| StoreOutcome {
            refusal: Refusal::from_code(outcome.refusal),
            newer: outcome.newer,
        };
        Ok(Self {
            outcomes: message.outcomes.into_iter().map(outcome).collect(),
            told: ids_from_wire(&message.told)?,
            lapsed: ids_from_wire(&message.lapsed)?,
        })
    }
}

/// Encoded size of a 32-byte field, including its tag and length.
const ID_LEN: usize = 2 + 32;

/// Returns the encoded size of a length-delimited field, including its tag and length.
fn field_len(bytes: usize) -> usize {
    1 + prost::encoding::encoded_len_varint(bytes as u64) + bytes
}

fn records_len(records: &[wire::Signed]) -> usize {
    records.iter().map(|record| field_len(record.encoded_len())).sum()
}

fn ids_to_wire(ids: &[NodeId]) -> Vec<Bytes> {
    ids.iter().take(WATCHER_IDS_MAX).map(|id| bytes_of(id.as_bytes())).collect()
}

fn ids_from_wire(ids: &[Bytes]) -> Result<Vec<NodeId>, MessageError> {
    at_most(ids.len(), WATCHER_IDS_MAX)?;
    Ok(ids.iter().map(|id| NodeId::try_from(id.as_ref())).collect::<Result<_, _>>()?)
}

fn at_most(count: usize, max: usize) -> Result<(), MessageError> {
    if count > max { Err(MessageError::TooMany(count)) } else { Ok(()) }
}

fn bytes_of(id: &[u8; 32]) -> Bytes {
    Bytes::copy_from_slice(id)
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

/// The reason that a holder rejected a record. It is sent as a numeric code.
// The `Display` texts are also metric label values, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The record is invalid, or not signed by its announcer.
    #[error("it is no valid record")]
    Invalid,
    /// The holder has a newer version.
    #[error("a newer record is held")]
    Outdated,
    /// The per-key quota has been reached.
    #[error("the key is full")]
    KeyFull,
    /// The per-announcer quota has been reached.
    #[error("the announcer's share is full")]
    AnnouncerFull,
    /// The store is full, and none of its keys is farther from the holder than this record's key.
    #[error("the store is full")]
    Full,
    /// The holder is not among the nodes closest to the key.
    #[error("the key is too far away")]
    Far,
    /// The quota of the announcer's subnet has been reached, for this key or overall.
    #[error("the announcer's subnet has its share")]
    SubnetFull,
    /// The holder's policy forbids the record.
    #[error("forbidden")]
    Forbidden,
    /// The record has expired.
    #[error("it has expired")]
    Expired,
    /// A code that this version does not know.
    #[error("refused for another reason")]
    Other,
}

impl Refusal {
    const CODES: [(u32, Self); 9] = [
        (1, Self::Invalid),
        (2, Self::Outdated),
        (3, Self::KeyFull),
        (4, Self::AnnouncerFull),
        (5, Self::Full),
        (6, Self::Far),
        (7, Self::Forbidden),
        (8, Self::Expired),
        (9, Self::SubnetFull),
    ];

    /// Returns whether the record was rejected because of a quota.
    pub(super) const fn is_capacity_limit(self) -> bool {
        matches!(self, Self::KeyFull | Self::AnnouncerFull | Self::SubnetFull | Self::Full)
    }

    /// Returns the wire code. Code 0 is reserved for success.
    pub fn code(self) -> u32 {
        Self::CODES.iter().find(|(_, refusal)| *refusal == self).map_or(u32::MAX, |(code, _)| *code)
    }

    /// Decodes a wire code. Returns `None` for success.
    pub fn from_code(code: u32) -> Option<Self> {
        let known = Self::CODES.iter().find(|(known, _)| *known == code);
        (code != 0).then(|| known.map_or(Self::Other, |(_, refusal)| *refusal))
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    fn contact(n: u8, addrs: &[&str]) -> Contact {
        let addrs = addrs.iter().map(|addr| addr.parse::<SocketAddr>().unwrap()).collect();
        Contact { id: NodeId::from_bytes([n; 32]), addrs }
    }

    fn signed(bytes: usize) -> wire::Signed {
        wire::Signed {
            body: vec![1; bytes].into(),
            public_key: vec![2; 32].into(),
            signature: vec![3; 64].into(),
        }
    }

    #[test]
    fn wire_len_matches_encoded_size() {
        let senders = [contact(1, &[]), contact(1, &["10.0.0.1:1"]), contact(1, &["[::1]:9", "1.2.3.4:5"])];
        let key = Key::from_bytes([7; 32]);
        let find = Find { key, records: false, watch: None, after: None };
        let watch = Some(Duration::from_secs(60));
        let requests = [
            Request::Find(find),
            Request::Find(Find { records: true, watch, after: Some(NodeId::from_bytes([3; 32])), ..find }),
            Request::Store(vec![signed(10), signed(1_000)]),
            Request::Notify(Vec::new()),
        ];
        for (request, sender) in
            requests.iter().flat_map(|request| senders.each_ref().map(|it| (request, it)))
        {
            assert_eq!(request.wire_len(sender), request.to_frame(sender).unwrap().wire_len(), "{request:?}");
        }
        let many = vec![contact(2, &["10.0.0.1:1"]); 20];
        let responses = [
            Response::Found(Findings::default()),
            Response::Found(Findings { contacts: senders.to_vec(), watching: true, ..Findings::default() }),
            Response::Found(Findings {
                contacts: many,
                records: vec![signed(200); 40],
                estimate: 40_000,
                more: true,
                watching: false,
                unix: UnixMillis(1_700_000_000_000),
            }),
            Response::Stored(Stored { outcomes: vec![StoreOutcome::default(); 3], ..Stored::default() }),
            Response::Notified(vec![key; 5]),
        ];
        for response in &responses {
            assert_eq!(response.wire_len(), response.to_frame().unwrap().wire_len(), "{response:?}");
        }
    }
}
