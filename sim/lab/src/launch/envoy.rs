//! [`Envoy`]: the real Envoy with the configuration of the documentation.

use std::net::SocketAddr;
use std::process::Command;

use super::child::Child;
use super::ports::free_address;

const CONFIGURATION: &str = include_str!("../../../../gateway-plugin/docs/envoy.yaml");

/// A running Envoy.
#[derive(Debug)]
pub struct Envoy {
    /// Its directory contains the configuration file.
    pub child: Child,
    /// `http://host:port` for clients.
    pub url: String,
}

impl Envoy {
    /// Returns the documented configuration with these addresses.
    #[must_use]
    pub fn configuration(workers: &[SocketAddr], pickers: &[SocketAddr]) -> String {
        let text = with_addresses(CONFIGURATION, "# a worker", workers);
        with_addresses(&text, "# a picker", pickers)
    }

    /// Starts the program on a free port, and waits until it forwards requests.
    pub async fn start(mut program: Command, configuration: &str) -> Result<Self, String> {
        let (dir, address) = (super::directory()?, free_address()?);
        let file = dir.path().join("envoy.yaml");
        super::write_private(
            &file,
            &with_addresses(configuration, "# clients", &[address]),
        )?;
        program
            .args(["--disable-hot-restart", "-l", "warn", "-c"])
            .arg(file);
        let (mut child, url) = (
            Child::start("Envoy", program, dir)?,
            format!("http://{address}"),
        );
        child.until_ok(&format!("{url}/health")).await?;
        Ok(Self { child, url })
    }
}

/// Replaces the lines that end with `mark` by one for each address.
fn with_addresses(text: &str, mark: &str, addresses: &[SocketAddr]) -> String {
    let (mut result, mut is_done) = (String::new(), false);
    for line in text.lines() {
        let parts = line.trim_end().ends_with(mark).then(|| {
            let (start, rest) = line.split_once("socket_address: {")?;
            Some((start, rest.split_once('}')?.1))
        });
        match parts.flatten() {
            None => result += &format!("{line}\n"),
            Some(_) if is_done => {}
            Some((start, end)) => {
                for address in addresses {
                    let (ip, port) = (address.ip(), address.port());
                    result += &format!(
                        "{start}socket_address: {{ address: {ip}, port_value: {port} }}{end}\n"
                    );
                }
                is_done = true;
            }
        }
    }
    result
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
