//! Formats the zones for `covey status`. A request *spills over* if a worker in another zone serves it.

use covey_status::ZoneView;

use super::results_text::percent;

/// The column headers for [`row`].
pub(super) const HEADER: [&str; 5] = ["ZONE", "GATEWAYS", "WORKERS", "REQUESTS/S", "SPILLOVER"];

/// Formats one table row. Unknown values appear as a dash.
pub(super) fn row(zone: &ZoneView) -> [String; 5] {
    // If no reachable gateway lists the workers of a zone that is cut off, their number is unknown.
    let is_cut_off = zone.gateways > 0 && zone.reachable_gateways == 0;
    let workers = if is_cut_off && zone.workers == 0 {
        "-".to_owned()
    } else {
        format!("{} of {} eligible", zone.eligible_workers, zone.workers)
    };

    let gateways = match zone.gateways {
        0 => "none".to_owned(),
        all => format!("{} of {all} reachable", zone.reachable_gateways),
    };

    [
        zone.name.clone(),
        gateways,
        workers,
        zone.requests_per_s
            .map_or_else(|| "-".to_owned(), |rate| format!("{rate:.1}")),
        percent(zone.spillover_ratio),
    ]
}

/// Describes the fraction of all requests that spilled over.
pub(super) fn spillover(ratio: f64) -> String {
    format!(
        "spillover: {} of the last minute's requests were served in another zone",
        percent(Some(ratio))
    )
}
