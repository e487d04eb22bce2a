//! Formats incidents for `covey status` and `covey doctor`. An incident is an ongoing problem that a gateway has
//! detected, together with its impact and a suggested fix.

use std::fmt::Write as _;

use covey_status::Incident;
use covey_status::text::duration;

/// The maximum number of incidents shown.
const SHOWN_MAX: usize = 10;

/// Formats each incident as a paragraph followed by a blank line. Ages are relative to `now_ms`, the time of the status
/// snapshot that contains the incidents.
pub(super) fn text(incidents: &[Incident], now_ms: u64) -> String {
    let mut text = String::new();
    for incident in incidents.iter().take(SHOWN_MAX) {
        let age = duration(now_ms.saturating_sub(incident.since_ms));
        let _ = writeln!(text, "{}: {}", incident.severity.name(), incident.summary);
        let _ = writeln!(text, "  where:  {}", incident.location);
        let _ = writeln!(text, "  since:  {age} ago");
        for change in &incident.changes {
            let age = duration(now_ms.saturating_sub(change.t_ms));
            let _ = writeln!(text, "  after:  {} ({age} ago)", change.text);
        }
        let _ = writeln!(text, "  effect: {}", incident.effect);
        let _ = writeln!(text, "  to do:  {}\n", incident.action);
    }

    if incidents.len() > SHOWN_MAX {
        let more = incidents.len() - SHOWN_MAX;
        let _ = writeln!(text, "and {more} more incidents; --json shows all\n");
    }
    text
}
