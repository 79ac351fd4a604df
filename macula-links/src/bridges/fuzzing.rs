//! Fuzz target for a bridge's topic mappings.

use macula::Realm;

use super::mapping::mesh_name;
use crate::file;
use crate::fuzzing::Decoders;

impl Decoders {
    /// Parses a filter, two prefixes and a local topic, given on separate lines. Checks that the mapping selects
    /// only topics that the bridge queues, and that they survive a round trip.
    pub fn bridge_mapping(text: &str) -> bool {
        let [filter, prefix, prefix_there, topic] = text.split('\n').collect::<Vec<_>>()[..] else {
            return false;
        };
        let table = format!(
            "[bridge.a]\nurl = 'mqtt://b'\n[[bridge.a.topics]]\ndirection = 'both'\n\
             filter = '{filter}'\nprefix = '{prefix}'\nprefix_there = '{prefix_there}'"
        );
        let Ok(links) = file::parse(&table, "links.toml".as_ref(), &Realm::default()) else { return false };
        let mappings = &links.bridges[0].mappings;
        let (Some((remote, _)), Ok(name)) = (mappings.outgoing(topic), mesh_name(topic)) else {
            return false;
        };
        assert!(mappings.0[0].pattern.matches(&name));
        assert_eq!(mappings.incoming(&remote).as_deref(), Some(topic));
        true
    }
}
