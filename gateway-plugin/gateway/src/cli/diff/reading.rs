//! Reads the state of a gateway from its admin port.
//!
//! The pages of a reading show different moments.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_mesh::inspection::{Hex64, Hex128, Moment, StatePage, WatermarkRow};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::cli::client::{AdminClient, ToolError};

/// Largest number of pages. A server that is not a gateway could send pages forever.
const PAGES_MAX: usize = 1_024;

/// Worker, data-parallel rank and holder; the record of the worker has no holder.
pub(super) type PartName = (String, u16, Option<Hex64>);

/// A holder or the record of a worker.
#[derive(Clone, Debug, Default)]
pub(super) struct Part {
    pub(super) model: Option<String>,
    pub(super) digest: Hex128,
    pub(super) blocks: u64,
    pub(super) watermark: Option<WatermarkRow>,
}

/// State of a gateway.
#[derive(Clone, Debug)]
pub(super) struct Reading {
    pub(super) admin: String,
    /// The gateway at the first page. All pages contain the ops that were applied then.
    pub(super) first: Moment,
    /// The gateway at the last page. No page contains ops that were applied later.
    pub(super) last: Moment,
    pub(super) parts: BTreeMap<PartName, Part>,
}

impl Reading {
    pub(super) fn new(admin: &str, page: StatePage) -> Self {
        let (first, last) = (page.at.clone(), page.at.clone());
        let mut reading = Self {
            admin: admin.to_owned(),
            first,
            last,
            parts: BTreeMap::new(),
        };
        reading.add(page);
        reading
    }

    pub(super) fn add(&mut self, page: StatePage) {
        self.last = page.at;
        for worker in page.workers {
            let record = Part {
                digest: worker.record,
                ..Part::default()
            };
            self.parts
                .insert((worker.name.clone(), worker.rank, None), record);
            for holder in worker.holders {
                let name = (worker.name.clone(), worker.rank, Some(holder.id));
                let (model, watermark) = (Some(holder.model), holder.watermark);
                self.parts.insert(
                    name,
                    Part {
                        model,
                        digest: holder.digest,
                        blocks: holder.blocks,
                        watermark,
                    },
                );
            }
        }
    }

    /// Returns the digest of a part. A missing holder is equal to an empty one.
    pub(super) fn digest(&self, name: &PartName) -> Hex128 {
        self.parts.get(name).map_or(Hex128(0), |part| part.digest)
    }
}

/// Reads all pages of a gateway within `timeout`.
pub(super) async fn read(client: &AdminClient, timeout: Duration) -> Result<Reading, ToolError> {
    tokio::time::timeout(timeout, read_pages(client))
        .await
        .unwrap_or_else(|_| {
            let (admin, seconds) = (&client.admin, timeout.as_secs_f64());
            Err(ToolError(format!(
                "the gateway at {admin} did not send its state within {seconds} s (--timeout)"
            )))
        })
}

async fn read_pages(client: &AdminClient) -> Result<Reading, ToolError> {
    let mut page: StatePage = client.json("/mesh/state").await?;
    let mut next = next_path(&page);
    let mut reading = Reading::new(&client.admin, page);
    for _ in 1..PAGES_MAX {
        let Some(path) = next else { return Ok(reading) };
        page = client.json(&path).await?;
        next = next_path(&page);
        reading.add(page);
    }
    Err(client.not_a_gateway(&format!("its state has more than {PAGES_MAX} pages")))
}

fn next_path(page: &StatePage) -> Option<String> {
    let last = page.workers.last().filter(|_| page.more)?;
    Some(format!(
        "/mesh/state?worker={}&rank={}",
        utf8_percent_encode(&last.name, NON_ALPHANUMERIC),
        last.rank
    ))
}
