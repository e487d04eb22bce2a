//! Evaluates the roofline model for `make fit-engines`, so that the fit needs no second copy of the formulas.
//!
//! Each input line is a JSON [`Query`]. Each output line lists the speeds and the cache size of its deployments.

use std::error::Error;
use std::io::{self, Write as _};

use covey_roofline::{
    Constants, Deployment, Gpu, KvCache, KvPrecision, Speeds, WeightPrecision, catalog,
};
use serde::Deserialize;
use serde_json::json;

#[derive(Deserialize)]
struct Query {
    constants: Constants,
    deployments: Vec<DeploymentKeys>,
}

#[derive(Deserialize)]
struct DeploymentKeys {
    model: String,
    gpu: String,
    tensor_parallel: u32,
    weights: WeightPrecision,
    kv_cache: KvPrecision,
    memory_utilization: f64,
}

fn main() -> Result<(), Box<dyn Error>> {
    for line in io::stdin().lines() {
        let query: Query = serde_json::from_str(&line?)?;

        let mut engines = Vec::new();
        for keys in query.deployments {
            let deployment = Deployment {
                model: catalog::find(&keys.model).ok_or("unknown model")?,
                gpu: Gpu::find(&keys.gpu).ok_or("unknown GPU")?,
                tensor_parallel: keys.tensor_parallel,
                weights: keys.weights,
                kv_cache: keys.kv_cache,
                memory_utilization: keys.memory_utilization,
            };
            engines.push(json!({
                "cache_tokens": KvCache::derive(&deployment)?.tokens,
                "speeds": Speeds::derive(&deployment, &query.constants),
            }));
        }
        writeln!(io::stdout(), "{}", json!(engines))?;
    }
    Ok(())
}
