//! Downloads a summary of a gateway's replicated state, called a *reading*.
//!
//! The state is divided into *parts*, each with a digest (a hash of its contents). Every worker has one part for its
//! *record*, which holds its metadata, and one for each *holder*, which tracks the prompt blocks in one of its caches.
//!
//! The admin port serves the state in pages and keeps applying updates between them, so a reading is not an atomic
//! snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_mesh::inspection::{Hex64, Hex128, PageHeader, StatePage, WatermarkRow};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::cli::client::{AdminClient, ToolError};

/// The page limit, which guards against a server that sends pages forever.
const PAGES_MAX: usize = 1_024;

/// Identifies a part across gateways.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartId {
    pub(super) worker: String,
    /// The worker's data-parallel rank.
    pub(super) rank: u16,
    /// The holder's ID, or `None` for the worker record.
    pub(super) holder: Option<Hex64>,
}

/// A summary of one holder or worker record.
#[derive(Clone, Debug, Default)]
pub(super) struct Part {
    pub(super) model: Option<String>,
    pub(super) digest: Hex128,
    pub(super) blocks: u64,
    /// The eviction threshold. Blocks at or below it count as evicted.
    pub(super) watermark: Option<WatermarkRow>,
}

/// A gateway's state, assembled from all pages.
#[derive(Clone, Debug)]
pub(super) struct StateDump {
    pub(super) admin: String,
    /// Replication progress at the first page. Every page reflects at least these updates.
    pub(super) first: PageHeader,
    /// Replication progress at the last page. No page reflects any later update.
    pub(super) last: PageHeader,
    pub(super) parts: BTreeMap<PartId, Part>,
}

impl StateDump {
    /// Starts a reading from its first page.
    pub(super) fn new(admin: &str, page: StatePage) -> Self {
        let mut reading = Self {
            admin: admin.to_owned(),
            first: page.at.clone(),
            last: page.at.clone(),
            parts: BTreeMap::new(),
        };
        reading.add(page);
        reading
    }

    /// Adds the worker records and holders from the next page.
    pub(super) fn add(&mut self, page: StatePage) {
        self.last = page.at;

        for worker in page.workers {
            let record = Part {
                digest: worker.record,
                ..Part::default()
            };
            let record_id = PartId {
                worker: worker.name,
                rank: worker.rank,
                holder: None,
            };
            self.parts.insert(record_id.clone(), record);

            for holder in worker.holders {
                let id = PartId {
                    holder: Some(holder.id),
                    ..record_id.clone()
                };
                let part = Part {
                    model: Some(holder.model),
                    digest: holder.digest,
                    blocks: holder.blocks,
                    watermark: holder.watermark,
                };
                self.parts.insert(id, part);
            }
        }
    }

    /// Returns a part's digest. A missing part has the same digest as an empty one.
    pub(super) fn digest(&self, id: &PartId) -> Hex128 {
        self.parts.get(id).map_or(Hex128(0), |part| part.digest)
    }
}

/// Reads a gateway's state. `timeout` covers all pages together.
pub(super) async fn read(client: &AdminClient, timeout: Duration) -> Result<StateDump, ToolError> {
    tokio::time::timeout(timeout, read_pages(client))
        .await
        .unwrap_or_else(|_| {
            let admin = &client.admin;
            let seconds = timeout.as_secs_f64();
            Err(ToolError(format!(
                "the gateway at {admin} did not send its state within {seconds} s (--timeout)"
            )))
        })
}

/// Fetches pages until the gateway reports that there are no more.
async fn read_pages(client: &AdminClient) -> Result<StateDump, ToolError> {
    let mut page: StatePage = client.json("/mesh/state").await?;
    let mut next = next_path(&page);
    let mut reading = StateDump::new(&client.admin, page);

    for _ in 1..PAGES_MAX {
        let Some(path) = next else { return Ok(reading) };
        page = client.json(&path).await?;
        next = next_path(&page);
        reading.add(page);
    }
    Err(client.not_a_gateway(&format!(
        "the gateway's state has more than {PAGES_MAX} pages"
    )))
}

/// Returns the next page's path, using the last worker as the cursor, or `None` if this is the last page.
fn next_path(page: &StatePage) -> Option<String> {
    if !page.has_more {
        return None;
    }

    let last = page.workers.last()?;
    Some(format!(
        "/mesh/state?worker={}&rank={}",
        utf8_percent_encode(&last.name, NON_ALPHANUMERIC),
        last.rank
    ))
}
