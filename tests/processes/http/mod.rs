//! The HTTP API.

mod api;
mod client_databases;
mod collections;
mod limits;
mod malformed_requests;
mod protocol;
mod upload_atomicity;
