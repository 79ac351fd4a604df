use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::objects::{Epoch, LogIndex};

#[test]
fn messages_round_trip() {
    let to = KeepAlive { session: SessionId::new(Epoch(1), LogIndex(70)), number: 9 };
    assert_eq!(KeepAlive::decode(to.encode().into()), Ok(to));
    for outcome in [
        KeepAliveOutcome::Alive,
        KeepAliveOutcome::Ended,
        KeepAliveOutcome::NotLeader,
        KeepAliveOutcome::Busy,
    ] {
        let reply = KeptAlive { to, outcome };
        assert_eq!(KeptAlive::decode(reply.encode().into()), Ok(reply));
    }
    assert_eq!(KeptAlive::decode(Bytes::new()), Err(CodecError::Kind("an outcome")));
}

proptest! {
    #[test]
    fn garbage_never_panics(bytes in vec(any::<u8>(), 0..60)) {
        let bytes = Bytes::from(bytes);
        let _ = (KeepAlive::decode(bytes.clone()), KeptAlive::decode(bytes));
    }
}
