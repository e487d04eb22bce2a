//! Settings whose values differ between gateways.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{Finding, Reporter, SEPARATE, Text};
use crate::incident_kind::IncidentKind;
use crate::text::{list, plural};

/// Name under which a gateway reports its version of Covey and its wire versions.
pub const VERSION_SETTING: &str = "version";
/// Name under which a gateway reports the fingerprints of its secrets, the presented one first, separated by spaces.
pub const SECRETS_SETTING: &str = "secrets";

/// Number of values that a finding spells out.
const VALUES_MAX: usize = 3;

/// Returns one finding for each setting with several values. Gateways that do not report a setting are not compared.
pub(crate) fn findings(reporters: &[Reporter<'_>]) -> Vec<Finding> {
    let mut settings: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
    for reporter in reporters {
        for (setting, value) in &reporter.stats.settings {
            let gateways = settings.entry(setting).or_default().entry(value);
            gateways.or_default().push(reporter.name);
        }
    }
    let secrets = settings.remove(SECRETS_SETTING).unwrap_or_default();
    let differing = settings.into_iter().filter(|(_, values)| values.len() > 1);
    differing
        .map(|(setting, values)| finding(setting, values.into_iter().collect()))
        .chain(unaccepted_secret(&secrets))
        .collect()
}

/// Secrets differ in each step of a rotation, but all gateways accept each presented one. `secrets` has the gateways by
/// their fingerprints.
fn unaccepted_secret(secrets: &BTreeMap<&str, Vec<&str>>) -> Option<Finding> {
    secrets.iter().find_map(|(own, presenting)| {
        let presented = own.split(' ').next()?;
        let lacks = |theirs: &str| theirs.split(' ').all(|known| known != presented);
        let refusing: Vec<&str> = secrets
            .iter()
            .filter(|(theirs, _)| lacks(theirs))
            .flat_map(|(_, gateways)| gateways.iter().copied())
            .collect();
        (!refusing.is_empty()).then(|| {
            let (presenting, refusing) = (list(presenting), list(&refusing));
            let text = Text::new(
                format!("The secret {presented} of {presenting} is not accepted by {refusing}"),
                "This fails no request. After a restart or a broken link, these gateways refuse each other.",
                "Do not restart gateways. Put this secret into one of the `mesh.accepted_secret_files` of all gateways.",
            );
            Finding::new(IncidentKind::SettingsDiffer, SECRETS_SETTING, refusing, text)
        })
    })
}

fn finding(setting: &str, mut values: Vec<(&str, Vec<&str>)>) -> Finding {
    values.sort_by_key(|(_, gateways)| Reverse(gateways.len()));
    let (common, rare) = values.split_first().expect("there are several values");
    let has = |(value, gateways): &(&str, Vec<&str>)| {
        let verb = plural(gateways.len(), "has", "have");
        format!("{} {verb} {value}", list(gateways))
    };
    let shown = rare.iter().take(VALUES_MAX - 1).chain([common]);
    let shown = shown.map(has).collect::<Vec<_>>().join("; ");
    let odd: Vec<&str> = rare.iter().flat_map(|(_, names)| names.clone()).collect();
    if setting == VERSION_SETTING {
        let text = Text::new(
            format!("Gateways run different versions of Covey: {shown}"),
            "This fails no request. This is normal during an upgrade.",
            "Complete the upgrade, or roll it back.",
        );
        return Finding::new(IncidentKind::VersionsDiffer, "", list(&odd), text);
    }
    let text = Text::new(
        format!("The setting `{setting}` differs between gateways: {shown}"),
        effect(setting),
        format!(
            "Set the same `{setting}` on all gateways, and reload or restart the changed ones."
        ),
    );
    Finding::new(IncidentKind::SettingsDiffer, setting, list(&odd), text)
}

fn effect(setting: &str) -> &'static str {
    match setting {
        "block_bytes" => {
            "This fails no request. Gateways with different block sizes do not find each other's prompts, so the cached share falls."
        }
        "workers" => {
            "This fails no request. A gateway cannot continue a conversation at a worker that it does not list."
        }
        "keys" => {
            "Clients can get status 401 or other limits, depending on the gateway that they reach."
        }
        _ => SEPARATE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_skipped_step_of_a_rotation_is_a_finding() {
        let of = |a, b| unaccepted_secret(&BTreeMap::from([(a, vec!["a"]), (b, vec!["b"])]));
        let steps = ["old", "old new", "new old", "new"];
        for (nth, one) in steps.into_iter().enumerate() {
            for (distance, other) in steps[nth..].iter().enumerate() {
                assert_eq!(of(one, other).is_some(), distance > 1, "{one}, {other}");
            }
        }
    }
}
