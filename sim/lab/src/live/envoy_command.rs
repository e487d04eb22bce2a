//! Command line and configuration file of the Envoys in front of a fleet.

use std::net::SocketAddr;
use std::path::Path;

use super::gateway::Worker;

/// The configuration in the documentation.
const CONFIGURATION: &str = include_str!("../../../../gateway-plugin/docs/envoy.yaml");

/// The Envoys of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Envoys<'a> {
    /// The binary.
    pub(super) program: &'a Path,
    /// Their number.
    pub(super) count: usize,
}

impl Envoys<'_> {
    /// Returns the command line of an Envoy. Writes its configuration to `files`.
    pub(super) fn command(
        &self,
        name: &str,
        clients: SocketAddr,
        workers: &[Worker],
        pickers: &[SocketAddr],
        files: &Path,
    ) -> Result<Vec<String>, String> {
        let workers: Result<Vec<SocketAddr>, _> = workers
            .iter()
            .map(|worker| worker.url.trim_start_matches("http://").parse())
            .collect();
        let workers = workers.map_err(|why| format!("an engine has no address: {why}"))?;
        let text = configuration(clients, &workers, pickers);
        let file = files.join(format!("{name}.yaml"));
        std::fs::write(&file, text)
            .map_err(|why| format!("{} cannot be written: {why}", file.display()))?;
        let words = [
            "-c",
            &file.display().to_string(),
            "--disable-hot-restart",
            "-l",
            "warn",
        ]
        .map(str::to_owned);
        Ok([self.program.display().to_string()]
            .into_iter()
            .chain(words)
            .collect())
    }
}

/// Returns the documented configuration of Envoy with these addresses.
#[must_use]
pub fn configuration(
    clients: SocketAddr,
    workers: &[SocketAddr],
    pickers: &[SocketAddr],
) -> String {
    let text = with_addresses(CONFIGURATION, "# clients", &[clients]);
    let text = with_addresses(&text, "# a worker", workers);
    with_addresses(&text, "# a picker", pickers)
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
