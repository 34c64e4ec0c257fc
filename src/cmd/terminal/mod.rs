//! Output, logging, progress bars and signals.

pub mod advice;
pub mod logging;
pub mod output;
pub mod progress;
pub mod signals;
