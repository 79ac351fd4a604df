//! Faults of the in-memory network, shared by the simulated workloads.

use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::memory::{Faults, MemoryNetwork};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::faults::Fault;

/// Injects `fault` between `victims` and `others`. Ignores faults that do not concern the network.
pub(crate) fn begin(
    network: &MemoryNetwork,
    fault: Fault,
    victims: &[NodeId],
    others: &[NodeId],
    rng: &mut StdRng,
) {
    match fault {
        // Traffic in both directions is held back until the node resumes.
        Fault::Stop => victims.iter().for_each(|victim| network.pause(*victim)),
        Fault::Partition => network.partition_sides(victims, others),
        Fault::OneWay => {
            let (senders, receivers) =
                if rng.random_bool(0.5) { (victims, others) } else { (others, victims) };
            for from in senders {
                receivers.iter().for_each(|to| network.partition_one_way(*from, *to));
            }
        }
        // Add latency, loss, duplication and reordering to the whole network.
        Fault::Late => network.set_faults(Faults {
            latency: Duration::from_millis(rng.random_range(1..30)),
            jitter: Duration::from_millis(rng.random_range(0..60)),
            loss: rng.random_range(0.0..0.3),
            duplication: 0.1,
            reordering: 0.1,
            bandwidth_bytes_per_s: None,
        }),
        Fault::Kill | Fault::Clock | Fault::Disk => {}
    }
}

/// Repairs a fault injected by [`begin`]. Ending one cut ends all of them.
pub(crate) fn end(network: &MemoryNetwork, fault: Fault, victims: &[NodeId]) {
    match fault {
        Fault::Stop => victims.iter().for_each(|victim| network.resume(*victim)),
        Fault::Partition | Fault::OneWay => network.heal_all(),
        Fault::Late => network.set_faults(Faults::lan()),
        Fault::Kill | Fault::Clock | Fault::Disk => {}
    }
}
