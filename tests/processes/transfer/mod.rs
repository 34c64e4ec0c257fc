//! Moving data in and out.

mod backup_restore;
mod malicious_archives;
mod redis_import;
