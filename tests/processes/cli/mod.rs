//! The command line, and the commands in the README.

mod clear_command;
mod close_and_open;
mod command_line;
mod databases;
mod delete_prefix;
mod file_transfer;
mod installed_settings;
mod interrupt;
mod operations;
mod quick_start;
mod readme;
mod saved_files;
mod service;
mod usage;
