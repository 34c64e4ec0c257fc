//! The HTTP API, as an adapter between actix and the node.
//!
//! `handler` authenticates a request, looks it up in the `endpoint` table, applies the browser checks in `guard`,
//! and calls a function in `values`, `batch`, `delete_prefix`, `watch`, `shorthand` or `admin`. That function
//! builds a transaction for the router or an admin request for the node, and formats the result with `respond`.
//! `error` maps error codes to statuses.
//!
//! Paths are split before they are percent-decoded, so keys and values can be arbitrary bytes. Request bodies and
//! large responses are charged to the node's memory budgets, and nothing waits without a deadline.

mod admin;
mod batch;
mod body;
mod call;
mod collections;
mod conditions;
mod console;
mod databases;
mod delete_prefix;
mod endpoint;
mod error;
mod guard;
mod handler;
mod local_file;
mod observed;
mod openapi;
mod params;
mod reply_json;
mod respond;
mod secret_files;
mod shorthand;
mod ui;
mod usage;
mod values;
mod watch;

pub use batch::{ParsedBatch, parse as parse_batch};
pub(super) use error::raw_response;
pub(super) use handler::{Handler, on_connect};
pub use params::{DEFAULT_CONTENT_TYPE, TEXT_CONTENT_TYPE, content_type_of_path};
