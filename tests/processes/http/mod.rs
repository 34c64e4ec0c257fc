//! The HTTP API.

mod api;
mod client_databases;
mod collections;
mod interrupted_transfers;
mod limits;
mod malformed_requests;
mod protocol;
mod upload_atomicity;
