//! How data is written for other nodes, for URLs and for people.

pub mod codec;
pub mod percent;
pub mod shared_json;
pub mod text;
