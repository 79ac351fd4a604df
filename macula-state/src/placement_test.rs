use super::*;
use crate::actor::mix;

fn node(number: u16) -> NodeId {
    let mut bytes = [0; 32];
    let spread = mix(number.into()).to_be_bytes();
    bytes[..8].copy_from_slice(&spread);
    NodeId::from_bytes(bytes)
}

fn around(numbers: impl IntoIterator<Item = u16>) -> Vec<ReplicaNode> {
    numbers.into_iter().map(|number| ReplicaNode { node: node(number), is_durable: true }).collect()
}

fn placement(me: u16) -> Placement {
    Placement::new(node(me), &Realm::default())
}

#[test]
fn placement_is_independent_of_join_order() {
    let mut one = placement(1);
    let mut other = placement(2);
    one.update(&around(1..200));
    for last in (2..200).step_by(9) {
        other.update(&around(1..last));
    }
    other.update(&around(1..200));
    for shard in Shard::all() {
        assert_eq!((one.of(shard), one.of(shard).len()), (other.of(shard), REPLICATION_FACTOR));
        assert!(one.others(shard).iter().all(|node| *node != one.me && one.of(shard).contains(node)));
    }
}

#[test]
fn departed_replica_is_replaced_immediately() {
    let mut placement = placement(1);
    placement.update(&around(1..50));
    let shard = Shard(7);
    let gone = placement.others(shard)[0];
    let successors = placement.nearest(shard, &[gone].into());
    let rest: Vec<_> = around(1..50).into_iter().filter(|replica_node| replica_node.node != gone).collect();
    assert!(placement.update(&rest).contains(&shard));
    assert_eq!((placement.of(shard), successors.len()), (&successors[..], REPLICATION_FACTOR));
    assert!(placement.update(&rest).is_empty(), "the membership is unchanged");
}

#[test]
fn failed_nodes_count_as_missing_replicas_until_they_are_replaced() {
    let mut placement = placement(1);
    placement.update(&around(1..4));
    placement.update(&around(1..3));
    assert_eq!((placement.replicas_wanted(0), placement.replicas_wanted(1)), (2, 3));
    placement.update(&around([1, 2, 9]));
    assert_eq!(placement.replicas_wanted(1), 3);
}

#[test]
fn durable_nodes_are_preferred() {
    let mut all = around(1..20);
    all.iter_mut().skip(4).for_each(|replica_node| replica_node.is_durable = false);
    let mut placement = placement(1);
    placement.update(&all);
    for shard in Shard::all() {
        let durable = placement.of(shard).iter().filter(|node| placement.is_durable(node)).count();
        assert_eq!((durable, placement.of(shard).len()), (4, REPLICATION_FACTOR));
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
