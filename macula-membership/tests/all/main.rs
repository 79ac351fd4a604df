//! Integration tests for membership. Large meshes are tested in the simulator.

mod alone;
mod cluster;
mod driver;
mod with_foca;
