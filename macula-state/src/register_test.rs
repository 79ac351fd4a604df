//! Tests of last-writer-wins registers.

use super::*;

const NOW: UnixMillis = UnixMillis(1_800_000_000_000);

fn later(seconds: u64) -> UnixMillis {
    UnixMillis(NOW.0 + seconds * 1_000)
}

fn write(register: &mut Register, now: UnixMillis, node: u64, value: &'static str) -> Register {
    register.write(now, Actor { node, run: 7 << 16 }, Some(Bytes::from(value)), None)
}

#[test]
fn last_write_wins_in_any_delivery_order() {
    let mut one = Register::default();
    let mut other = Register::default();
    let first = write(&mut one, NOW, 1, "first");
    let same_time = write(&mut other, NOW, 2, "at the same time");
    assert!(one.join(&same_time) && !other.join(&first), "ties are broken by actor");
    assert_eq!(one, other);
    let behind = write(&mut one, UnixMillis(5), 1, "by a clock that is behind");
    assert!(other.join(&behind) && !other.join(&same_time));
    assert_eq!(other.value(NOW).unwrap(), "by a clock that is behind");
}

#[test]
fn expired_value_is_hidden_and_trimmed() {
    let mut register = Register::default();
    let long = Some(Bytes::from(vec![7; 2_000]));
    register.write(NOW, Actor::default(), long.clone(), Some(Duration::from_secs(10)));
    assert!(
        register.value(later(9)).is_some()
            && !register.trim(later(9))
            && register.expired_for(later(9)).is_none()
    );
    let digest = register.digest();
    let bytes = register.bytes();
    assert!(register.value(later(10)).is_none() && register.trim(later(10)) && !register.trim(later(10)));
    assert_eq!((register.digest(), register.bytes() + 2_000), (digest, bytes));
    assert_eq!(register.expired_for(later(70)), Some(Duration::from_secs(60)));
    register.write(NOW, Actor::default(), long, Some(Duration::MAX));
    assert!(register.value(later(1 << 40)).is_some(), "the expiry time must saturate");
}

#[test]
fn values_that_are_too_long_are_refused() {
    let mut register = Register::default();
    for (bytes, is_taken) in [(RECEIVED_BYTES_MAX, true), (RECEIVED_BYTES_MAX + 1, false)] {
        register.write(NOW, Actor::default(), Some(vec![0; bytes].into()), None);
        assert_eq!(Register::from_bytes(register.to_bytes()).is_ok(), is_taken);
    }
}
