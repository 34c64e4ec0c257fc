//! Runs catstore, Redis and etcd with equivalent data sets.

use super::cluster::Cluster;
use super::competitors::{Etcd, Redis};
use super::dataset::Dataset;
use super::wrk::{self, Sample, Script};
use super::{Result, progress};
use std::path::Path;

/// A server under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Product {
    Catstore,
    Redis,
    Etcd,
}

impl Product {
    pub const ALL: [Product; 3] = [Product::Catstore, Product::Redis, Product::Etcd];

    pub fn name(self) -> &'static str {
        match self {
            Product::Catstore => "catstore",
            Product::Redis => "Redis",
            Product::Etcd => "etcd",
        }
    }
}

/// The operation to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    Get,
    Put,
}

impl Op {
    pub const BOTH: [Op; 2] = [Op::Get, Op::Put];

    pub fn name(self) -> &'static str {
        match self {
            Op::Get => "GET",
            Op::Put => "PUT",
        }
    }

    /// Describes the consistency or durability guarantee.
    pub fn durability(self) -> &'static str {
        match self {
            Op::Get => "linearizable reads",
            Op::Put => "fsynced writes",
        }
    }
}

/// The running servers.
pub struct Servers {
    pub cluster: Cluster,
    redis: Option<Redis>,
    etcd: Option<Etcd>,
    pub get: Script,
    put: Script,
}

impl Servers {
    /// Starts the given products and loads `data` into them.
    pub fn start(dir: &Path, data: &Dataset, products: &[Product]) -> Result<Servers> {
        progress(&format!("loading {} keys of {} bytes", data.keys, data.size));
        let cluster = Cluster::start(dir);
        data.load(&cluster.worker);
        let redis = products.contains(&Product::Redis).then(|| Redis::start(dir, data)).transpose()?;
        let etcd = products.contains(&Product::Etcd).then(|| Etcd::start(dir, data)).transpose()?;
        let (get, put) = (Script::get(dir, data)?, Script::put(dir, data)?);
        Ok(Servers { cluster, redis, etcd, get, put })
    }

    /// Runs one measurement. Returns `None` if the product was not started.
    pub fn run(&self, product: Product, op: Op, connections: usize, seconds: u64) -> Result<Option<Sample>> {
        let sample = match (product, &self.redis, &self.etcd) {
            (Product::Catstore, ..) => {
                let script = if op == Op::Get { &self.get } else { &self.put };
                wrk::run(script, &self.cluster.worker.address(), connections, seconds)
            }
            (Product::Redis, Some(redis), _) => {
                redis.run(if op == Op::Get { "get" } else { "set" }, connections, seconds)
            }
            (Product::Etcd, _, Some(etcd)) => {
                let script = if op == Op::Get { etcd.get() } else { etcd.put() };
                wrk::run(script, &etcd.address(), connections, seconds)
            }
            _ => return Ok(None),
        };
        sample.map(Some)
    }

    pub fn stop(self) -> Result<()> {
        self.redis.map_or(Ok(()), Redis::stop)?;
        self.etcd.map_or(Ok(()), Etcd::stop)?;
        self.cluster.stop();
        Ok(())
    }
}
