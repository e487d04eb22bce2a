//! Validates zone names, and detects zone settings that are valid but probably not intended.
//!
//! A *zone* is a set of gateways and workers that are close to each other. Zones are always set explicitly. An unset
//! zone matches every zone, so a forgotten setting silently makes distant workers count as local.

use covey::ZoneName;
use covey_router::Slo;

use super::error::ConfigError;
use super::settings::WorkerSettings;

/// Validates the value of a `zone` setting. `setting` is the name that an error reports.
pub(super) fn parse(setting: &str, name: Option<&str>) -> Result<Option<ZoneName>, ConfigError> {
    let Some(name) = name else {
        return Ok(None);
    };

    ZoneName::new(name).map(Some).map_err(|error| {
        let problem = format!("{name:?} is not a zone: {error}; for example, use eu-west");
        ConfigError::new(setting, problem)
    })
}

/// Returns a warning if the gateway's zone and those of the `[[workers]]` entries do not seem to fit together.
pub(super) fn warning(own: Option<&ZoneName>, entries: &[&WorkerSettings]) -> Option<String> {
    let zones = listed_zones(entries);
    if zones.is_empty() {
        return None;
    }

    let listed = zones.join(", ");
    let Some(own) = own else {
        return Some(format!(
            "the workers have zones ({listed}), but this gateway has none, so it treats all of them as local; \
             set `zone` (--zone)"
        ));
    };

    if let Some(entry) = entries.iter().find(|entry| entry.zone.is_none()) {
        return Some(format!(
            "{} has no zone, unlike other workers, so it counts as local in every zone; \
             set `zone` in its [[workers]] entry",
            entry.url
        ));
    }

    if zones.contains(&own.as_str()) {
        return None;
    }
    Some(format!(
        "no listed worker is in this gateway's zone {own}, so all requests go to other zones ({listed}); \
         if that is not intended, check the spelling of `zone` (--zone)"
    ))
}

/// Returns a warning if requests can spill over to another zone, but no SLO says when they should.
pub(super) fn missing_slo_warning(
    config: &covey::Config,
    entries: &[&WorkerSettings],
) -> Option<String> {
    let own = config.mesh.zone.as_ref()?;
    let lists_other_zone = listed_zones(entries)
        .iter()
        .any(|zone| *zone != own.as_str());

    // A slow worker is recognized by its time per output token, so other limits do not count.
    let mut slos = config.slo_by_model.values().chain([&config.slo]);
    let has_slo = slos.any(|slo| slo.tpot_ms != Slo::default().tpot_ms);
    if !lists_other_zone || has_slo {
        return None;
    }

    Some(format!(
        "no SLO is set for the time per output token, so requests stay in zone {own} even if its workers are slow and other zones are idle; \
         set `ttft` and `tpot` under [slo]"
    ))
}

/// Says where the gateway is and where its prompts may go, or returns `None` if no worker has a zone.
pub(super) fn summary(own: Option<&ZoneName>, entries: &[&WorkerSettings]) -> Option<String> {
    let zones = listed_zones(entries);
    if zones.is_empty() {
        return None;
    }

    Some(format!(
        "  zones: this gateway is {}, and lists workers in {}",
        describe(own.map(ZoneName::as_str)),
        zones.join(", ")
    ))
}

/// Returns the zones that the `[[workers]]` entries name, in ascending order.
fn listed_zones<'a>(entries: &[&'a WorkerSettings]) -> Vec<&'a str> {
    let mut zones: Vec<&str> = entries
        .iter()
        .filter_map(|entry| entry.zone.as_deref())
        .collect();
    zones.sort_unstable();
    zones.dedup();
    zones
}

/// Describes where a worker is, as in "in zone eu".
pub(crate) fn describe(zone: Option<&str>) -> String {
    match zone {
        Some(zone) => format!("in zone {zone}"),
        None => "without a zone".to_owned(),
    }
}
