//! The tests with real processes: the built binary on free ports in temporary folders, killed with -9, stopped, cut
//! off and restarted. Each file is named after what a user fears; together they are one program, which is linked once
//! and keeps its threads busy to the end. `cargo test --test processes members_killed` runs one file.

// A test stops at the first surprise, in its helpers too.
#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;

mod a_backup_is_tried;
mod all_masters_lost;
mod authentication;
mod backups;
mod behind_a_mapped_port;
mod certificate_validation;
mod clear;
mod clones;
mod close_and_open;
mod command_line;
mod connection_limits;
mod cross_site_requests;
mod cut_off_leader;
mod damage;
mod every_path;
mod exact_repeats;
mod expiry_during_migration;
mod extreme_requests;
mod files_of_any_size;
mod first_session;
mod full_disk;
mod full_disk_on_one_member;
mod groups_come_and_go;
mod guards;
mod health_checks;
mod http_limits;
mod interrupted;
mod leaders_die_while_slots_move;
mod malicious_archives;
mod many_deletes;
mod masters_down;
mod members_killed;
mod memory_stays_bounded;
mod new_addresses;
mod no_majority;
mod nobody_notices;
mod nobody_reads_the_log;
mod nonsense;
mod nothing_acknowledged_is_lost;
mod old_copy_beside_the_new;
mod one_sync_for_many;
mod promote;
mod put_file_secrets;
mod redis_history;
mod redis_keyspace;
mod redis_limits;
mod redis_nonsense;
mod redis_transactions;
mod replace;
mod restart_cost;
mod roles;
mod routes_come_late;
mod short_of_everything;
mod sigterm_under_load;
mod slots_move_while_you_write;
mod small_container;
mod source_dies_while_cloned;
mod space_reclamation;
mod status_of_many;
mod stopped_owner;
mod tenant_isolation;
mod tls;
mod upgrade;
mod uploads_under_kills;
mod verify;
mod wrong_folder;
mod wrong_time_of_day;
