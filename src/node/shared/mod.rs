//! What the roles of a node share.

pub mod founding;
pub mod known_addresses;
pub mod registration;
