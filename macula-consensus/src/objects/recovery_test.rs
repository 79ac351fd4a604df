use super::*;

#[test]
fn an_undone_recovery_counts_as_a_change() {
    let [first, second, third] = [1, 2, 3].map(|it| LogRecovery { epoch: Epoch(it), from: LogOffset(it) });
    assert_eq!(LogRecovery::first_change(&[first], &[first]), None);
    assert_eq!(LogRecovery::first_change(&[first, second], &[second, third]), Some(third.from));
    assert_eq!(LogRecovery::first_change(&[first], &[second]), Some(first.from));
}

#[test]
fn oldest_recoveries_are_merged_at_the_limit() {
    let mut recoveries = Vec::new();
    let recovery = |epoch, from| LogRecovery { epoch: Epoch(epoch), from: LogOffset(from) };
    for epoch in 1..=9 {
        note(&mut recoveries, recovery(epoch, 10 * epoch));
    }
    assert_eq!(recoveries.len(), RECOVERIES_MAX);
    assert_eq!(recoveries[0], recovery(2, 10));
    assert_eq!(recoveries[7], recovery(9, 90));
    let packed = pack(&recoveries);
    assert_eq!(unpack(&packed), Ok(recoveries));
    assert_eq!(unpack(&packed.slice(1..)), Err(CodecError::CutShort("recoveries")));
}
