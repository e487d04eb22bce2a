//! Detects configuration drift: settings that should be the same on every gateway, but are not.
//!
//! The few settings that concern the whole mesh are part of each gateway's summary. All others come from its
//! [`SettingsReport`], and are compared between gateways of the same zone and role.
//!
//! Gateways also report their version and their mesh secrets as if these were settings. A gateway *presents* one secret
//! to authenticate itself, and may *accept* several from its peers during a rotation.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Finding, OUT_OF_SYNC_EFFECT, Reporter, Text};
use crate::changes::{KEYS_SETTING, NO_KEYS};
use crate::incident_kind::IncidentKind;
use crate::settings_report::SettingsReport;
use crate::text::{list, plural};

/// The setting name under which a gateway reports its Covey version and wire versions.
pub const VERSION_SETTING: &str = "version";
/// The setting name under which a gateway reports its secrets: space-separated fingerprints, the presented one first.
pub const SECRETS_SETTING: &str = "secrets";
/// The setting name under which a gateway summarizes its worker list.
pub const WORKERS_SETTING: &str = "workers";

/// The settings on which gateways must agree even across zones.
const MESH_WIDE: [&str; 5] = [
    "block_bytes",
    "tokenizer",
    KEYS_SETTING,
    SECRETS_SETTING,
    VERSION_SETTING,
];

/// Maximum number of distinct values that a finding quotes.
const VALUES_MAX: usize = 3;

/// Maps each value of a setting to the names of the gateways that use it.
type GatewaysByValue<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// The differences between the gateways' [`SettingsReport`]s.
#[derive(Debug, Default)]
pub(crate) struct SettingsComparison {
    /// The encoded reports, which rarely change.
    reports: Vec<Arc<[u8]>>,
    findings: Vec<(String, Finding)>,
}

impl SettingsComparison {
    /// Compares the reports, unless they are the same as last time.
    pub(crate) fn update(&mut self, encoded: Vec<Arc<[u8]>>) {
        if encoded == self.reports {
            return;
        }
        let mut reports: Vec<_> = encoded
            .iter()
            .filter_map(|bytes| SettingsReport::decode(bytes))
            .collect();
        reports.sort_by(|one, other| one.gateway.cmp(&other.gateway));
        self.reports = encoded;

        let mut settings: BTreeMap<_, GatewaysByValue<'_>> = BTreeMap::new();
        for report in &reports {
            for (setting, value) in &report.values {
                let group = (setting.as_str(), report.zone.as_deref(), &report.role);
                let values = settings.entry(group).or_default();
                values.entry(value).or_default().push(&report.gateway);
            }
        }

        self.findings.clear();
        for ((setting, zone, _), values) in settings {
            if values.len() > 1 {
                let table = setting.split('.').next().unwrap_or(setting);
                let finding = describe_drift(setting, zone, values);
                self.findings.push((subject(table, zone), finding));
            }
        }
    }

    /// Returns a finding for each setting on which gateways disagree. A gateway that omits a setting is not compared.
    pub(crate) fn findings(&self, reporters: &[Reporter<'_>]) -> Vec<Finding> {
        let mut findings = summary_findings(reporters);

        // If the lists of workers or keys differ, so does every setting of their entries.
        for (table, finding) in &self.findings {
            let is_explained = |known: &Finding| {
                let is_about_keys =
                    known.subject == KEYS_SETTING && table.starts_with(KEYS_SETTING);
                is_about_keys || known.subject == *table || known.subject == finding.subject
            };
            if !findings.iter().any(is_explained) {
                findings.push(finding.clone());
            }
        }
        findings
    }
}

/// Compares the settings in the gateways' summaries.
fn summary_findings(reporters: &[Reporter<'_>]) -> Vec<Finding> {
    // The key is a setting, and the zone within which it is compared.
    let mut settings: BTreeMap<(&str, Option<&str>), GatewaysByValue<'_>> = BTreeMap::new();
    for reporter in reporters {
        for (setting, value) in &reporter.stats.settings {
            let zone = reporter
                .zone
                .filter(|_| !MESH_WIDE.contains(&setting.as_str()));
            let values = settings.entry((setting, zone)).or_default();
            values.entry(value).or_default().push(reporter.name);
        }
    }

    // Secrets legitimately differ during a rotation, so they have a separate check.
    let secrets = settings
        .remove(&(SECRETS_SETTING, None))
        .unwrap_or_default();
    settings
        .into_iter()
        .filter(|(_, values)| values.len() > 1)
        .map(|((setting, zone), values)| describe_drift(setting, zone, values))
        .chain(unaccepted_secret(&secrets))
        .collect()
}

/// Returns a finding if one gateway presents a secret that another does not accept, which happens when a rotation step
/// is skipped.
fn unaccepted_secret(secrets: &GatewaysByValue<'_>) -> Option<Finding> {
    for (fingerprints, presenting) in secrets {
        let presented = fingerprints.split(' ').next().unwrap_or_default();
        let refusing: Vec<&str> = secrets
            .iter()
            .filter(|(accepted, _)| accepted.split(' ').all(|secret| secret != presented))
            .flat_map(|(_, gateways)| gateways.iter().copied())
            .collect();
        if refusing.is_empty() {
            continue;
        }

        let presenting = list(presenting);
        let refusing = list(&refusing);
        let text = Text::new(
            format!("The secret {presented} used by {presenting} is not accepted by {refusing}"),
            "No requests fail. After a restart or a broken link, these gateways will refuse each other.",
            "Do not restart gateways. Copy the newest secret file to every gateway.",
        );
        return Some(Finding::new(
            IncidentKind::SettingsDiffer,
            SECRETS_SETTING,
            refusing,
            text,
        ));
    }
    None
}

/// Describes a setting that has several values. The gateways that deviate from the most common value are the location.
fn describe_drift(setting: &str, zone: Option<&str>, values: GatewaysByValue<'_>) -> Finding {
    let effect = effect_of_drift(setting, &values);
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort_by_key(|(_, gateways)| Reverse(gateways.len()));
    let (most_common, deviating) = values
        .split_first()
        .expect("a setting that differs should have several values");

    // For example: "gw-2 has 512; gw-0, gw-1 have 256".
    let mut clauses = Vec::new();
    for (value, gateways) in deviating.iter().take(VALUES_MAX - 1).chain([most_common]) {
        let verb = plural(gateways.len(), "has", "have");
        clauses.push(format!("{} {verb} {value}", list(gateways)));
    }
    let summary = clauses.join("; ");
    let outliers: Vec<_> = deviating.iter().flat_map(|(_, names)| names).collect();

    if setting == VERSION_SETTING {
        let text = Text::new(
            format!("Gateways run different versions of Covey: {summary}"),
            "No requests fail. This is normal during an upgrade.",
            "Complete the upgrade, or roll it back.",
        );
        return Finding::new(IncidentKind::VersionsDiffer, "", list(&outliers), text);
    }

    let scope = zone.map_or_else(String::new, |zone| format!(" in zone {zone}"));
    let text = Text::new(
        format!("The setting `{setting}` differs between gateways{scope}: {summary}"),
        effect,
        format!(
            "Set the same `{setting}` on all gateways{scope}, and reload or restart the changed ones."
        ),
    );
    Finding::new(
        IncidentKind::SettingsDiffer,
        &subject(setting, zone),
        list(&outliers),
        text,
    )
}

fn subject(setting: &str, zone: Option<&str>) -> String {
    match zone {
        Some(zone) => format!("{setting} in zone {zone}"),
        None => setting.to_owned(),
    }
}

/// Explains what happens to requests while gateways disagree on a setting.
fn effect_of_drift(setting: &str, values: &GatewaysByValue<'_>) -> &'static str {
    match setting {
        "block_bytes" => {
            "No requests fail. Gateways with different block sizes cannot match each other's prompts, so the cache hit rate drops."
        }
        WORKERS_SETTING => {
            "No requests fail. A gateway cannot continue a conversation on a worker that it does not list."
        }
        KEYS_SETTING if values.contains_key(NO_KEYS) => {
            "The gateways without keys serve anyone who can reach them, without limits."
        }
        KEYS_SETTING => {
            "Clients may get status 401 or different rate limits, depending on which gateway they reach."
        }
        "tokenizer" | "policy" | "routing_mode" => OUT_OF_SYNC_EFFECT,
        _ => "The same request can be treated differently, depending on which gateway it reaches.",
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
