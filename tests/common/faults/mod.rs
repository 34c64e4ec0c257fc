//! Makes the network, the disks, the clocks and the resources of nodes misbehave.

pub mod cgroup;
pub mod fake_clock;
pub mod net;
pub mod slow_faults;
pub mod tmpfs;
