//! [`LinkMemory`] completes the link matrix of a large mesh.
//!
//! A report describes only a rotating sample of its gateway's working links, because each gateway would otherwise receive
//! N² rows per second. Remembering the samples yields every link's round-trip time and loss without any more gossip.

use std::collections::BTreeMap;

use crate::{GatewayView, LinkView};

/// How long a measurement is shown. In the largest mesh, the sample returns to each link every four seconds.
const MEASUREMENT_TTL_MS: u64 = 20_000;

/// The latest measurement of each link, by the names of the reporting gateway and its peer.
#[derive(Debug, Default)]
pub(super) struct LinkMemory(BTreeMap<String, BTreeMap<String, Measurement>>);

#[derive(Debug)]
struct Measurement {
    at_ms: u64,
    link: LinkView,
}

impl LinkMemory {
    /// Marks which links work, and fills in the measurements that the latest reports omit.
    pub(super) fn update(
        &mut self,
        now_ms: u64,
        rows: &mut [GatewayView],
        has_fresh_report: &[bool],
    ) {
        let names: Vec<String> = rows.iter().map(|row| row.name.clone()).collect();
        let mut previous = std::mem::take(&mut self.0);

        for (row, &is_fresh) in rows.iter_mut().zip(has_fresh_report) {
            if !is_fresh {
                continue;
            }
            let mut known = previous.remove(&row.name).unwrap_or_default();
            known.retain(|_, measurement| now_ms - measurement.at_ms <= MEASUREMENT_TTL_MS);

            for (peer, link) in names.iter().zip(&mut row.links) {
                let Some(link) = link else { continue };
                link.works = Some(link.is_up());

                if !link.is_up() {
                    known.remove(peer);
                } else if link.rtt_us.is_some() {
                    known.insert(
                        peer.clone(),
                        Measurement {
                            at_ms: now_ms,
                            link: *link,
                        },
                    );
                } else if let Some(measurement) = known.get(peer) {
                    link.rtt_us = measurement.link.rtt_us;
                    link.loss_permille = measurement.link.loss_permille;
                }
            }
            self.0.insert(row.name.clone(), known);
        }
    }
}
