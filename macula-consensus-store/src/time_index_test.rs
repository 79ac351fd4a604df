use super::*;

fn searched(index: &TimeIndex, mut offsets: Range<u64>, times: Range<u64>) -> Vec<u64> {
    let mut all = Vec::new();
    while let Some(range) =
        index.next_range(offsets.clone(), &(UnixMillis(times.start)..UnixMillis(times.end)))
    {
        offsets.start = range.end;
        all.extend(range);
    }
    all
}

#[test]
fn an_hour_of_a_million_entries_is_found_with_its_late_arrivals() {
    // One entry per second, and a backlog that is days old.
    let time = |offset| 1 + if (900_000..905_000).contains(&offset) { offset - 400_000 } else { offset };
    let mut index = TimeIndex::default();
    for offset in 0..1_000_000 {
        index.push(LogOffset(offset), UnixMillis(time(offset)), UnixMillis(offset));
    }
    index.trim(LogOffset(1_000));
    assert_eq!(TimeIndex::unpack(&index.pack()), index);

    let hour = 500_001..503_601;
    let offsets = searched(&index, 1_000..1_000_000, hour.clone());
    assert_eq!(offsets.iter().filter(|offset| hour.contains(&time(**offset))).count(), 7_200);
    assert!(offsets.len() < 14_000, "{}", offsets.len());
}

#[test]
fn entries_from_before_the_index_are_searched_only_for_their_times() {
    let mut index = TimeIndex::default();
    assert_eq!(searched(&index, 0..2, 50..60), [0, 1]);
    index.push(LogOffset(2), UnixMillis(100), UnixMillis(100));
    index.push(LogOffset(3), UnixMillis(200), UnixMillis(200));
    assert_eq!(searched(&index, 0..4, 50..60), [0, 1]);
    assert_eq!(searched(&index, 0..4, 150..250), [2, 3]);
}
