//! The text of incidents, for `covey status` and `covey doctor`.

use std::fmt::Write as _;

use covey_status::Incident;
use covey_status::text::duration;

/// Largest number of incidents in a text.
const SHOWN_MAX: usize = 10;

/// Returns a paragraph for each incident, each with an empty line after it. `now_ms` is the time of their snapshot.
pub(super) fn text(incidents: &[Incident], now_ms: u64) -> String {
    let mut text = String::new();
    for incident in incidents.iter().take(SHOWN_MAX) {
        let age = duration(now_ms.saturating_sub(incident.since_ms));
        let _ = writeln!(text, "{}: {}", incident.severity.name(), incident.what);
        let _ = writeln!(text, "  where:  {}", incident.location);
        let _ = writeln!(text, "  since:  {age} ago");
        let _ = writeln!(text, "  effect: {}", incident.effect);
        let _ = writeln!(text, "  to do:  {}\n", incident.action);
    }
    if incidents.len() > SHOWN_MAX {
        let more = incidents.len() - SHOWN_MAX;
        let _ = writeln!(text, "and {more} more incidents; --json shows all\n");
    }
    text
}
