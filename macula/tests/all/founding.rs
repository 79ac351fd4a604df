//! A first node that restarts without its data, on the in-memory network.

use std::time::Duration;

use macula::Node;
use macula::testing::MemoryNetwork;
use macula_testkit::wait_for_within;
use tokio::time::{Instant, sleep};

use crate::support::{addr_of, wait_for_members};

const ELECTION: &str = "matchmaking";

fn leads(node: &Node) -> bool {
    node.election(ELECTION).unwrap().is_leader()
}

#[tokio::test(start_paused = true)]
async fn first_election_of_a_lone_node_is_prompt() {
    let node = Node::builder().in_memory(&MemoryNetwork::new(1)).start().await.unwrap();
    let begun = Instant::now();
    node.election(ELECTION).unwrap().campaign("first").await.unwrap();
    assert!(begun.elapsed() < Duration::from_millis(200), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn restarted_first_node_returns_to_the_mesh_and_its_group() {
    // Six members are too many for the loss of one to look like a partition.
    for (others, has_crashed, absence) in [(3, false, 3), (6, true, 20)] {
        let folder = tempfile::tempdir().unwrap();
        let network = MemoryNetwork::new(2);
        let first = Node::builder().in_memory(&network).start().await.unwrap();
        let seed = addr_of(&first);
        first.election(ELECTION).unwrap().campaign("first").await.unwrap();
        let mut nodes = Vec::new();
        for number in 0..others {
            let builder = Node::builder().in_memory(&network).seed(&seed);
            let builder =
                if number < 3 { builder.data_dir(folder.path().join(number.to_string())) } else { builder };
            let node = builder.start().await.unwrap();
            node.election(ELECTION).unwrap().campaign("other").await.unwrap();
            nodes.push(node);
        }
        wait_for_members(&nodes.iter().chain([&first]).collect::<Vec<_>>()).await;
        sleep(Duration::from_secs(12)).await;
        if has_crashed {
            network.crash(first.node_id());
        }
        first.shutdown().await;
        sleep(Duration::from_secs(absence)).await;
        let leader = nodes.iter().position(leads).unwrap();

        let first = Node::builder().listen(&seed).in_memory(&network).start().await.unwrap();
        let election = first.election(ELECTION).unwrap();
        election.campaign("first").await.unwrap();
        let has_returned = async || match first.members().len() {
            members if members > others => Ok(()),
            members => Err(members),
        };
        wait_for_within(Duration::from_secs(15), "the members find their seed again", has_returned).await;
        sleep(Duration::from_secs(1)).await;
        assert!(leads(&nodes[leader]) && !leads(&first));
        assert_eq!(election.get_leader().await.unwrap().unwrap().owner, nodes[leader].node_id());
        for node in nodes.iter().chain([&first]) {
            node.shutdown().await;
        }
    }
}
