//! Moving data in and out.

mod backup_restore;
mod continuous_backup;
mod extreme_shapes;
mod killed_jobs;
mod live_import;
mod malicious_archives;
mod rdb_encodings;
mod rdb_files;
mod redis_import;
mod restore_target;
mod selective_restore;
