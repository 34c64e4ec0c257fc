//! The HTTP API.

mod api;
mod collections;
mod limits;
mod malformed_requests;
mod protocol;
mod upload_atomicity;
