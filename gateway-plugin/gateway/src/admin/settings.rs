//! Exchanges [`SettingsReport`]s with the other gateways, to find settings that differ or that wait for a restart.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_status::SettingsReport;

use crate::config::ClientProtocol;
use crate::gateway::Gateway;

/// Publishes this gateway's report if it has changed. Returns the encoded reports of all live gateways.
pub(super) fn exchange(gateway: &Gateway) -> Vec<Arc<[u8]>> {
    let config = gateway.config();
    let role = match config.protocol {
        ClientProtocol::Gateway => "gateway",
        ClientProtocol::Picker { .. } => "picker",
        ClientProtocol::Embedded => "embedded",
    };
    let own = SettingsReport {
        gateway: config.covey.mesh.name.to_string(),
        zone: config.covey.mesh.zone.as_ref().map(ToString::to_string),
        role: role.to_owned(),
        values: config.compared.clone(),
        needs_restart: config
            .needs_restart
            .iter()
            .map(ToString::to_string)
            .collect(),
    };
    let own = own.encode();

    let link = gateway.router().link();
    link.publish_settings(Arc::clone(&own));
    let mut reports = link.peer_settings();
    reports.push(own);
    reports
}

/// Returns the changed settings that take effect only after a restart, for each gateway that has any.
pub(super) fn awaiting_restart(gateway: &Gateway) -> BTreeMap<String, Vec<String>> {
    let encoded = exchange(gateway);
    let reports = encoded
        .iter()
        .filter_map(|bytes| SettingsReport::decode(bytes));
    reports
        .filter(|report| !report.needs_restart.is_empty())
        .map(|report| (report.gateway, report.needs_restart))
        .collect()
}

/// Tells the operator which gateways to restart, in one sentence for each set of settings.
pub(crate) fn restart_notes(awaiting: &BTreeMap<String, Vec<String>>) -> Vec<String> {
    let mut gateways_by_settings: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (gateway, settings) in awaiting {
        gateways_by_settings
            .entry(settings)
            .or_default()
            .push(gateway);
    }

    let note = |(settings, gateways): (&Vec<String>, Vec<&str>)| {
        let gateways = covey_status::text::list(&gateways);
        format!(
            "changes to these settings need a restart of {gateways}: {}",
            settings.join(", ")
        )
    };
    gateways_by_settings.into_iter().map(note).collect()
}
