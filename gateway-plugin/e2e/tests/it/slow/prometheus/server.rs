//! Starts a Prometheus server on a free port with an empty database, queries it over HTTP and kills it at the end.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::kit::*;

/// A series at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(crate) labels: Value,
    pub(crate) value: f64,
}

pub(crate) struct Prometheus {
    _child: Child,
    url: String,
    http: reqwest::Client,
}

impl Prometheus {
    /// Starts a server that scrapes `targets` as job `covey` every second.
    pub(crate) async fn start(targets: &[&str], rules: &str) -> Self {
        let folder = tempfile::tempdir().expect("a directory");
        let targets = serde_json::to_string(targets).expect("strings");
        let config = format!(
            "global: {{scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s}}\n\
             rule_files: [covey.rules.yml]\n\
             scrape_configs:\n  - job_name: covey\n    static_configs: [{{targets: {targets}}}]\n"
        );
        std::fs::write(folder.path().join("prometheus.yml"), config).expect("written");
        std::fs::write(folder.path().join("covey.rules.yml"), rules).expect("written");
        let free = free_address().unwrap();
        let mut command = Command::new("prometheus");
        command
            .args([
                "--config.file=prometheus.yml",
                "--storage.tsdb.path=data",
                "--log.level=warn",
            ])
            .arg(format!("--web.listen-address={free}"))
            .current_dir(folder.path());
        let mut child = Child::start("Prometheus", command, folder).unwrap();
        let url = format!("http://{free}");
        child.wait_for_ok(&format!("{url}/-/ready")).await.unwrap();
        Self {
            _child: child,
            url,
            http: client(),
        }
    }

    /// Returns the data of a request to the HTTP API.
    pub(crate) async fn api(&self, path: &str, params: &[(&str, &str)]) -> Value {
        let url = format!("{}/api/v1/{path}", self.url);
        let url = url::Url::parse_with_params(&url, params).expect("an address");
        let answer = response_of(self.http.get(url)).await;
        let answer: Value = answer.json().await.expect("JSON");
        assert_eq!(answer["status"], "success", "{params:?}: {answer}");
        answer["data"].clone()
    }

    /// Returns the result of an instant query.
    pub(crate) async fn query(&self, query: &str) -> Vec<Sample> {
        let data = self.api("query", &[("query", query)]).await;
        assert_eq!(data["resultType"], "vector", "{query}");
        let sample = |series: &Value| {
            let value = series["value"][1]
                .as_str()
                .and_then(|text| text.parse().ok());
            Sample {
                labels: series["metric"].clone(),
                value: value.expect("a number"),
            }
        };
        data["result"]
            .as_array()
            .expect("series")
            .iter()
            .map(sample)
            .collect()
    }

    /// Waits until a query returns this number of series. Returns the waiting time.
    pub(crate) async fn until(&self, what: &str, query: &str, series: usize) -> Duration {
        self.until_it(what, query, |found| found == series).await
    }

    /// Waits until a query returns any series.
    pub(crate) async fn until_some(&self, what: &str, query: &str) {
        self.until_it(what, query, |found| found > 0).await;
    }

    async fn until_it(
        &self,
        what: &str,
        query: &str,
        is_enough: impl Fn(usize) -> bool,
    ) -> Duration {
        let start = Instant::now();
        until_read(
            &format!("{what}: {query}"),
            async || self.query(query).await,
            |found| is_enough(found.len()),
        )
        .await;
        start.elapsed()
    }
}
