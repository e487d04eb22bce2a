//! Secret rotation: [`Rotation`] passes changes in the mesh secret file to the running mesh.
//!
//! A gateway presents one secret to its peers, and accepts additional ones during a rotation.
//!
//! The *hash key*, with which all gateways hash prompt blocks, never changes at run time. A file with another key would
//! change it at the next restart, which is reported as a problem.

use covey_crdt::hash::HashKey;
use covey_mesh::input::Problem;
use covey_mesh_net::{Mesh, SecretFile, Secrets};
use covey_status::own::problem;
use covey_status::{IncidentKind, SecretProblem};
use tracing::{info, warn};

use crate::config::Config;

/// The secrets that the mesh currently uses, and any problem with their file.
pub(crate) struct Rotation {
    /// `None` if the mesh is off.
    secrets: Option<Secrets>,
    /// The hash key that the gateway started with.
    hash_key: HashKey,
    /// The current problem and its error message, which may be empty.
    problem: Option<(SecretProblem, String)>,
}

impl Rotation {
    /// Creates the state for a mesh that was started with `config`.
    pub(crate) fn new(config: &Config) -> Self {
        let mesh = &config.covey.mesh;
        let net = mesh.net.as_ref();
        Self {
            secrets: net.and_then(|net| Secrets::new(&net.secret, &net.accepted_secrets).ok()),
            hash_key: mesh.hash_key,
            problem: None,
        }
    }

    /// Returns the secrets' fingerprints, separated by spaces, starting with the presented secret.
    pub(crate) fn fingerprints(&self) -> Option<String> {
        let all: Vec<&str> = self.secrets.as_ref()?.fingerprints().collect();
        Some(all.join(" "))
    }

    pub(crate) fn problem(&self) -> Option<Problem> {
        let (subject, detail) = self.problem.as_ref()?;
        Some(problem(
            IncidentKind::SecretFiles,
            subject.into(),
            &[],
            detail,
        ))
    }

    /// Applies the result of reading the file. If it is unusable, the old secrets stay. Logs each new problem once.
    pub(super) fn apply(&mut self, mesh: &Mesh, read: Result<SecretFile, String>) {
        let problem = match &read {
            Ok(file) => self.apply_file(mesh, file),
            Err(error) => Some((SecretProblem::Unusable, error.clone())),
        };
        if problem != self.problem
            && let Some((kind, error)) = &problem
        {
            warn!("{}", kind.text(error));
        }

        self.problem = problem;
    }

    /// Passes valid secrets to the mesh, and returns any problem with them or with the hash key.
    fn apply_file(&mut self, mesh: &Mesh, file: &SecretFile) -> Option<(SecretProblem, String)> {
        let secrets = match file.secrets() {
            Ok(secrets) => secrets,
            Err(error) => return Some((SecretProblem::Unusable, error.to_string())),
        };
        self.use_secrets(mesh, secrets);

        (file.hash_key() != self.hash_key).then(|| (SecretProblem::KeyFileChanged, String::new()))
    }

    fn use_secrets(&mut self, mesh: &Mesh, secrets: Secrets) {
        if self.secrets.as_ref() != Some(&secrets) {
            mesh.set_secrets(secrets.clone());
            self.secrets = Some(secrets);
            let fingerprints = self.fingerprints();
            info!(
                fingerprints,
                "the mesh secrets have changed; the first secret is presented to peers"
            );
        }
    }
}
