//! Turns a scenario file's `[network]` and `[[zone]]` tables into the plan's network and zones.
//!
//! Gateways are numbered consecutively across zones, as workers are across groups.

use covey_crdt::id::ZoneName;

use super::error::{KeyError, KeyResult, Under, in_range, suggest};
use super::keys::{Keys, LinkKeys, NetworkKeys, ZoneKeys};
use super::quantity::{Bandwidth, Fraction, Time};
use crate::scenario::{Cut, MILLION, NetworkPlan, PathOverride, Span, WorkerGroup, Zone};

const DELAY_MS_MAX: u64 = 60_000;

/// The path properties that a table sets.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct PathKeys {
    pub(super) delay: Option<Time>,
    pub(super) jitter: Option<Time>,
    pub(super) loss: Option<Fraction>,
    pub(super) bandwidth: Option<Bandwidth>,
}

impl PathKeys {
    pub(super) fn check(self) -> KeyResult<()> {
        if self == Self::default() {
            let problem = "set at least one of `delay`, `jitter`, `loss` and `bandwidth`";
            return Err(KeyError::here(problem));
        }
        for (key, time) in [("delay", self.delay), ("jitter", self.jitter)] {
            if time.is_some_and(|time| time.ms() > DELAY_MS_MAX) {
                return Err(KeyError::new(key, "must be at most \"60s\""));
            }
        }
        Ok(())
    }

    pub(super) fn apply_to(self, links: Cut) -> PathOverride {
        PathOverride {
            links,
            delay_us: self.delay.map(|delay| delay.us),
            jitter_us: self.jitter.map(|jitter| jitter.us),
            loss_ppm: self.loss.map(to_ppm),
            bytes_per_s: self.bandwidth.map(|bandwidth| bandwidth.bytes_per_s),
        }
    }
}

fn to_ppm(fraction: Fraction) -> u64 {
    (fraction.0 * MILLION as f64).round() as u64
}

/// Returns the number of gateways in all zones, if there are zones and each states its size.
pub(super) fn gateways_in_zones(keys: &Keys) -> Option<usize> {
    let total: Option<usize> = keys.zone.iter().map(stated_size).sum();
    total.filter(|total| *total > 0)
}

fn stated_size(zone: &ZoneKeys) -> Option<usize> {
    zone.gateways.map(usize::from)
}

/// Places the gateways in their zones. Zones without a size share the remaining gateways equally.
pub(super) fn zones(keys: &Keys, groups: &[WorkerGroup]) -> KeyResult<Vec<Zone>> {
    let stated_sizes: Vec<usize> = keys.zone.iter().filter_map(stated_size).collect();
    let placed: usize = stated_sizes.iter().sum();
    let mut unsized_zones = keys.zone.len() - stated_sizes.len();
    let needed = placed + unsized_zones;
    let has_surplus = placed > 0 && unsized_zones == 0 && keys.gateways > placed;
    if keys.gateways < needed || has_surplus {
        let problem = format!(
            "there are {} gateways, but the zones have {needed}; change `gateways`, or the sizes of the zones",
            keys.gateways
        );
        return Err(KeyError::new("gateways", problem));
    }

    let mut unplaced = keys.gateways - placed;
    let mut zones: Vec<Zone> = Vec::new();
    let mut first = 0;
    for (index, zone) in keys.zone.iter().enumerate() {
        let table = format!("zone[{index}]");
        check_name(&zone.name, &zones, groups).under(&table)?;
        check_lists(zone, &keys.zone).under(&table)?;

        let size = if let Some(size) = stated_size(zone) {
            in_range("gateways", size, 1, keys.gateways).under(&table)?
        } else {
            let share = unplaced.div_ceil(unsized_zones);
            unplaced -= share;
            unsized_zones -= 1;
            share
        };
        zones.push(Zone {
            name: zone.name.clone(),
            gateways: Span::new(first, first + size - 1),
            lists: zone.lists.clone(),
        });
        first += size;
    }
    Ok(zones)
}

/// Checks the zones that a zone's gateways list.
fn check_lists(zone: &ZoneKeys, zones: &[ZoneKeys]) -> KeyResult<()> {
    let Some(names) = &zone.lists else {
        return Ok(());
    };
    for name in names {
        check_known_zone(name, zones).under("lists")?;
    }

    if !names.contains(&zone.name) {
        let problem = format!(
            "gateways always list the workers in their own zone; add \"{}\"",
            zone.name
        );
        return Err(KeyError::new("lists", problem));
    }
    Ok(())
}

/// Checks that a group, a workload or a list refers to an existing zone.
pub(super) fn check_known_zone(name: &str, zones: &[ZoneKeys]) -> KeyResult<()> {
    let names: Vec<_> = zones.iter().map(|zone| zone.name.as_str()).collect();
    if names.contains(&name) {
        // The gateways are told this name, so it must also be valid in their settings.
        return ZoneName::new(name).map(drop).map_err(KeyError::here);
    }

    let advice = if names.is_empty() {
        "add a [[zone]] table with this `name`".to_owned()
    } else {
        suggest(name, &names)
    };
    Err(KeyError::here(format!("`{name}` is not a zone; {advice}")))
}

/// Checks that faults can refer to a zone by this name.
fn check_name(name: &str, zones: &[Zone], groups: &[WorkerGroup]) -> KeyResult<()> {
    let is_valid_char = |c: char| c.is_alphanumeric() || "-_".contains(c);
    let is_word = !name.is_empty() && name.chars().all(is_valid_char);
    let number = name.strip_prefix("gw-").or(name.strip_prefix('w'));
    if !is_word || number.is_some_and(|number| number.parse::<usize>().is_ok()) {
        let problem =
            "use letters, digits and dashes, as in \"eu-west\", and no gateway's or worker's name";
        return Err(KeyError::new("name", problem));
    }

    if zones.iter().any(|zone| zone.name == name) || groups.iter().any(|group| group.name == name) {
        let problem = format!("another zone or group is named `{name}`; choose another name");
        return Err(KeyError::new("name", problem));
    }
    Ok(())
}

/// Builds the network from the `[network]` table. Errors name keys within that table.
pub(super) fn plan(keys: &NetworkKeys, zones: &[Zone]) -> KeyResult<NetworkPlan> {
    let times = PathKeys {
        delay: Some(keys.delay),
        jitter: Some(keys.jitter),
        ..PathKeys::default()
    };
    times.check()?;

    // A table for one pair of zones wins over a table for all pairs, wherever it stands.
    let mut links: Vec<_> = keys.link.iter().enumerate().collect();
    links.sort_by_key(|(_, link)| link.between.is_some());
    let mut overrides = Vec::new();
    for (index, link) in links {
        overrides.extend(link_overrides(link, zones).under(&format!("link[{index}]"))?);
    }

    let remainder_us = (keys.delay.us % 1_000) as u16;
    Ok(NetworkPlan {
        delay_ms: keys.delay.us / 1_000,
        delay_rest_us: (remainder_us > 0).then_some(remainder_us),
        jitter_ms: keys.jitter.ms(),
        loss_ppm: to_ppm(keys.loss),
        bytes_per_s: keys.bandwidth.map(|bandwidth| bandwidth.bytes_per_s),
        overrides,
        ..NetworkPlan::default()
    })
}

/// Returns one override for each pair of zones that a `[[network.link]]` table describes.
fn link_overrides(link: &LinkKeys, zones: &[Zone]) -> KeyResult<Vec<PathOverride>> {
    if zones.is_empty() {
        let problem = "there are no zones; add a [[zone]] table with a `name` for each";
        return Err(KeyError::here(problem));
    }
    let path = PathKeys {
        delay: link.delay,
        jitter: link.jitter,
        loss: link.loss,
        bandwidth: link.bandwidth,
    };
    path.check()?;

    let spans = match link.between.as_deref() {
        Some([one, other]) => vec![gateways_of(one, zones)?, gateways_of(other, zones)?],
        Some(_) => {
            let problem = "list exactly two zones, or remove this key to describe all pairs";
            return Err(KeyError::new("between", problem));
        }
        None => zones.iter().map(|zone| zone.gateways).collect(),
    };
    let pairs = Cut::between_pairs(&spans).into_iter();
    Ok(pairs.map(|links| path.apply_to(links)).collect())
}

/// Returns the gateways of a zone that the `between` key names.
fn gateways_of(name: &str, zones: &[Zone]) -> KeyResult<Span> {
    if let Some(zone) = zones.iter().find(|zone| zone.name == name) {
        return Ok(zone.gateways);
    }

    let names: Vec<_> = zones.iter().map(|zone| zone.name.as_str()).collect();
    let problem = format!("`{name}` is not a zone; {}", suggest(name, &names));
    Err(KeyError::new("between", problem))
}
