//! Commands on HyperLogLogs.

use super::{ALL_KEYS, ONE_KEY, Spec, data};
use crate::kv::HyperLogLogCommand;

pub(super) const COMMANDS: &[Spec] = &[
    data("pfadd", -2, "write denyoom fast", ONE_KEY, |args| {
        Ok(HyperLogLogCommand::Add { key: args.key(1)?, elements: args.blobs(2) }.into())
    }),
    data("pfcount", -2, "readonly", ALL_KEYS, |args| {
        Ok(HyperLogLogCommand::Count(args.keys(1..args.len())?).into())
    }),
    data("pfmerge", -2, "write denyoom", ALL_KEYS, |args| {
        Ok(HyperLogLogCommand::Merge { destination: args.key(1)?, sources: args.keys(2..args.len())? }.into())
    }),
];
