//! Two views of what gateways report about themselves: per gateway ([`Reporter`]) and per problem ([`Reports`]).

use std::collections::BTreeSet;

use covey_mesh::input::{Problem, RoutingStats};

use crate::text::{list_with_total, model_phrase, plural};

/// A gateway with a fresh report.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reporter<'a> {
    pub(crate) name: &'a str,
    pub(crate) zone: Option<&'a str>,
    pub(crate) stats: &'a RoutingStats,
}

/// All gateways' reports of one [`Problem`], merged.
#[derive(Debug, Default)]
pub(crate) struct Reports<'a> {
    /// What the problem is about, such as a model.
    pub(crate) subject: &'a str,
    /// The gateways that report the problem.
    pub(crate) gateways: Vec<&'a str>,
    /// The zones of these gateways. `None` stands for gateways without a zone.
    pub(crate) gateway_zones: BTreeSet<Option<&'a str>>,
    /// The zone of the affected workers, if the problem states one.
    pub(crate) worker_zone: Option<&'a str>,
    /// The affected items, such as worker IDs. Each report lists only the first few.
    pub(crate) names: Vec<&'a str>,
    /// The number of affected items, which may exceed the length of `names`.
    pub(crate) count: usize,
    /// An error message or a remedy, from the report that was added last.
    pub(crate) detail: &'a str,
    /// The longest time for which any gateway has seen the problem.
    pub(crate) duration_ms: u64,
}

impl<'a> Reports<'a> {
    /// Merges in one gateway's report.
    pub(crate) fn add(&mut self, reporter: &Reporter<'a>, problem: &'a Problem) {
        self.gateways.push(reporter.name);
        self.gateway_zones.insert(reporter.zone);
        for name in &problem.names {
            if !self.names.contains(&name.as_str()) {
                self.names.push(name);
            }
        }

        self.count = self.count.max(self.names.len()).max(problem.count as usize);
        self.duration_ms = self.duration_ms.max(problem.for_ms);
        self.subject = &problem.subject;
        self.detail = &problem.detail;
    }

    /// Returns a phrase such as "w0, w1, w2, w3 and 5 more".
    pub(crate) fn name_list(&self) -> String {
        list_with_total(&self.names, self.count)
    }

    /// Returns a phrase such as "2 workers of model m", or "2 workers of model m in zone eu".
    pub(crate) fn workers_phrase(&self) -> String {
        let workers = format!("{} {}", self.count, plural(self.count, "worker", "workers"));
        let phrase = match self.subject {
            "" | "*" => workers,
            model => format!("{workers} of {}", model_phrase(model)),
        };
        match self.worker_zone {
            Some(zone) => format!("{phrase} in zone {zone}"),
            None => phrase,
        }
    }
}
