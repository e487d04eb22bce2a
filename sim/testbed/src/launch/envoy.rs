//! [`Envoy`]: a real Envoy process that runs the example configuration from the documentation.
//!
//! For each request, Envoy asks a picker (Covey's ext_proc endpoint picker) which worker to use. Trailing comments in
//! the example mark the addresses that this module replaces.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::Result;

use super::child::Child;
use super::ports::free_address;

const CONFIGURATION: &str = include_str!("../../../../gateway-plugin/docs/envoy.yaml");

/// A running Envoy.
#[derive(Debug)]
pub struct Envoy {
    /// The process. Its temporary directory contains the configuration file.
    pub child: Child,
    /// `http://host:port` for clients.
    pub url: String,
}

impl Envoy {
    /// Returns the example configuration with the given worker and picker addresses.
    #[must_use]
    pub fn configuration(workers: &[SocketAddr], pickers: &[SocketAddr]) -> String {
        let text = with_addresses(CONFIGURATION, "# a worker", workers);
        with_addresses(&text, "# a picker", pickers)
    }

    /// Starts the program on a free port, and waits until it forwards requests.
    pub async fn start(mut program: Command, configuration: &str) -> Result<Self> {
        let dir = super::directory()?;
        let address = free_address()?;
        let file = dir.path().join("envoy.yaml");
        let configuration = with_addresses(configuration, "# clients", &[address]);
        super::write_private(&file, &configuration)?;

        program
            .args(["--disable-hot-restart", "-l", "warn", "-c"])
            .arg(file);
        let mut child = Child::start("Envoy", program, dir)?;

        let url = format!("http://{address}");
        child.wait_for_ok(&format!("{url}/health")).await?;
        Ok(Self { child, url })
    }
}

/// Replaces the lines that end with the comment `marker` with one line per address. The first marked line serves as the
/// template, and the other marked lines are dropped.
fn with_addresses(text: &str, marker: &str, addresses: &[SocketAddr]) -> String {
    let mut result = String::new();
    let mut is_replaced = false;

    for line in text.lines() {
        let Some((before, after)) = split_around_address(line, marker) else {
            result += &format!("{line}\n");
            continue;
        };
        if is_replaced {
            continue;
        }

        for address in addresses {
            let ip = address.ip();
            let port = address.port();
            result += &format!(
                "{before}socket_address: {{ address: {ip}, port_value: {port} }}{after}\n"
            );
        }
        is_replaced = true;
    }
    result
}

/// Returns the text before and after `socket_address: {…}`, if the line ends with `marker`.
fn split_around_address<'a>(line: &'a str, marker: &str) -> Option<(&'a str, &'a str)> {
    if !line.trim_end().ends_with(marker) {
        return None;
    }
    let (before, rest) = line.split_once("socket_address: {")?;
    let (_, after) = rest.split_once('}')?;
    Some((before, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_configuration_gets_the_addresses_of_a_run() {
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let text = with_addresses(CONFIGURATION, "# a picker", &[address(1), address(2)]);
        assert_eq!(text.matches("# a picker").count(), 2);
        assert!(text.contains(
            "- endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 2 } } }"
        ));
        assert!(
            text.contains("10.0.0.2") && !text.contains("10.0.0.6"),
            "workers stay"
        );
    }
}
