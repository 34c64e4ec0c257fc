//! How data is written for other nodes, for URLs and for people.

pub mod codec;
pub mod duration;
pub mod percent;
pub mod redis_url;
pub mod shared_json;
pub mod text;
