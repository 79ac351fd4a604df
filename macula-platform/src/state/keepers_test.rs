use super::*;

fn node(number: u16) -> NodeId {
    let mut bytes = [0; 32];
    let spread = mix(number.into()).to_be_bytes();
    bytes[..8].copy_from_slice(&spread);
    NodeId::from_bytes(bytes)
}

fn around(numbers: impl IntoIterator<Item = u16>) -> Vec<Keeper> {
    numbers.into_iter().map(|number| Keeper { node: node(number), is_durable: true }).collect()
}

fn keepers(me: u16) -> Keepers {
    Keepers::new(node(me), &Realm::default())
}

#[test]
fn all_nodes_work_out_the_same_keepers_however_they_heard_of_the_others() {
    let mut one = keepers(1);
    let mut other = keepers(2);
    one.update(&around(1..200));
    for last in (2..200).step_by(9) {
        other.update(&around(1..last));
    }
    other.update(&around(1..200));
    for shard in Shard::all() {
        assert_eq!((one.of(shard), one.of(shard).len()), (other.of(shard), KEEPERS));
        assert!(one.others(shard).iter().all(|node| *node != one.me && one.of(shard).contains(node)));
    }
}

#[test]
fn a_keeper_that_is_gone_is_replaced_at_once() {
    let mut keepers = keepers(1);
    keepers.update(&around(1..50));
    let shard = Shard(7);
    let gone = keepers.others(shard)[0];
    let successors = keepers.nearest(shard, &[gone].into());
    let rest: Vec<_> = around(1..50).into_iter().filter(|keeper| keeper.node != gone).collect();
    assert!(keepers.update(&rest).contains(&shard));
    assert_eq!((keepers.of(shard), successors.len()), (&successors[..], KEEPERS));
    assert!(keepers.update(&rest).is_empty(), "nothing is new");
}

#[test]
fn failed_nodes_count_as_missing_replicas_until_they_are_replaced() {
    let mut keepers = keepers(1);
    keepers.update(&around(1..4));
    keepers.update(&around(1..3));
    assert_eq!((keepers.replicas_wanted(0), keepers.replicas_wanted(1)), (2, 3));
    keepers.update(&around([1, 2, 9]));
    assert_eq!(keepers.replicas_wanted(1), 3);
}

#[test]
fn those_without_a_disk_keep_only_where_there_are_too_few_others() {
    let mut all = around(1..20);
    all.iter_mut().skip(4).for_each(|keeper| keeper.is_durable = false);
    let mut keepers = keepers(1);
    keepers.update(&all);
    for shard in Shard::all() {
        let durable = keepers.of(shard).iter().filter(|node| keepers.is_durable(node)).count();
        assert_eq!((durable, keepers.of(shard).len()), (4, KEEPERS));
    }
}

#[test]
fn names_are_spread_evenly() {
    let mut counts = [0_u32; SHARDS];
    for number in 0..6_400 {
        counts[Shard::of(&format!("lamp.{number}").parse().unwrap()).index()] += 1;
    }
    assert!(counts.iter().all(|count| (50..200).contains(count)), "{counts:?}");
}
