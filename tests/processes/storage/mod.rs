//! Durability, corruption and disk space.

mod absent_member;
mod cold_reads;
mod crash_durability;
mod damaged_directory;
mod data_corruption;
mod format_compatibility;
mod full_disk;
mod full_disk_replica;
mod group_commit;
mod list_after_deletes;
mod restart_cost;
mod shared_values;
mod space_reclamation;
mod verify_and_repair;
