//! Starts nodes and clusters, and runs commands.

pub mod background;
pub mod cluster;
pub mod fleet;
pub mod node_process;
pub mod tenants;
pub mod test_env;
