//! What gateways have reported about themselves: by gateway ([`Reporter`]) and by problem ([`Reports`]).

use covey_mesh::input::{Problem, RoutingStats};

use crate::text::{list_of, model, plural};

/// A gateway with a recent report.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reporter<'a> {
    pub(crate) name: &'a str,
    pub(crate) stats: &'a RoutingStats,
}

/// The reports of all gateways about one kind and subject. [`Problem`] describes the fields.
#[derive(Debug, Default)]
pub(crate) struct Reports<'a> {
    pub(crate) subject: &'a str,
    pub(crate) gateways: Vec<&'a str>,
    pub(crate) names: Vec<&'a str>,
    pub(crate) count: usize,
    pub(crate) detail: &'a str,
    pub(crate) for_ms: u64,
}

impl<'a> Reports<'a> {
    pub(crate) fn add(&mut self, gateway: &'a str, problem: &'a Problem) {
        self.gateways.push(gateway);
        for name in &problem.names {
            if !self.names.contains(&name.as_str()) {
                self.names.push(name);
            }
        }
        self.count = self.count.max(self.names.len()).max(problem.count as usize);
        self.for_ms = self.for_ms.max(problem.for_ms);
        (self.subject, self.detail) = (&problem.subject, &problem.detail);
    }

    pub(crate) fn names(&self) -> String {
        list_of(&self.names, self.count)
    }

    /// Returns words such as "2 workers of model m".
    pub(crate) fn workers(&self) -> String {
        let workers = format!("{} {}", self.count, plural(self.count, "worker", "workers"));
        match self.subject {
            "" | "*" => workers,
            name => format!("{workers} of {}", model(name)),
        }
    }
}
