//! Secret rotation: [`Rotation`] passes changes in the mesh secret files to the running mesh.
//!
//! A gateway presents one secret to its peers, and accepts additional ones during a rotation. The files are polled
//! rather than watched, because Kubernetes updates a mounted file by swapping a symlink higher up in its path.
//!
//! The *hash key*, with which all gateways hash prompt blocks, never changes at run time. By default it is derived from
//! the secret, so rotating the secret would change it at the next restart. That is reported as a problem.

use covey_crdt::hash::HashKey;
use covey_mesh::input::Problem;
use covey_mesh_net::{Mesh, Secrets};
use covey_status::own::problem;
use covey_status::{IncidentKind, SecretProblem};
use tracing::{info, warn};

use crate::config::{Config, MeshKeys};

/// The secrets that the mesh currently uses, and any problem with their files.
pub(crate) struct Rotation {
    /// `None` if the mesh is off.
    secrets: Option<Secrets>,
    /// The hash key that the gateway started with.
    hash_key: HashKey,
    /// The result of the last poll.
    last_read: Option<Result<MeshKeys, String>>,
    is_last_read_applied: bool,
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
            last_read: None,
            is_last_read_applied: false,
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

    /// Debounces polling: applies the file contents only after two consecutive polls agree.
    ///
    /// A single poll can see a half-written file, or a mix of old and new files. Applying that could drop a secret that
    /// peers still present.
    pub(super) fn on_poll(&mut self, mesh: &Mesh, read: Result<MeshKeys, String>) {
        if self.last_read.as_ref() != Some(&read) {
            self.last_read = Some(read);
            self.is_last_read_applied = false;
        } else if !self.is_last_read_applied {
            self.apply(mesh, read);
        }
    }

    /// Applies the result of reading the files. If they are unusable, the old secrets stay. Logs each new problem once.
    pub(super) fn apply(&mut self, mesh: &Mesh, read: Result<MeshKeys, String>) {
        let problem = match &read {
            Ok(keys) => self.apply_keys(mesh, keys),
            Err(error) => Some((SecretProblem::Unusable, error.clone())),
        };
        if problem != self.problem
            && let Some((kind, error)) = &problem
        {
            warn!("{}", kind.text(error));
        }

        self.problem = problem;
        self.last_read = Some(read);
        self.is_last_read_applied = true;
    }

    /// Passes valid secrets to the mesh, and returns any problem with them or with the hash key.
    fn apply_keys(&mut self, mesh: &Mesh, keys: &MeshKeys) -> Option<(SecretProblem, String)> {
        let secrets = match Secrets::new(&keys.secret, &keys.accepted) {
            Ok(secrets) => secrets,
            Err(error) => return Some((SecretProblem::Unusable, error.to_string())),
        };
        let is_rotating = secrets.fingerprints().count() > 1;
        self.use_secrets(mesh, secrets);

        let problem = self.check_hash_key(keys, is_rotating)?;
        Some((problem, String::new()))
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

    /// Returns a problem if a restart would change the hash key, either now or after the next rotation step.
    fn check_hash_key(&self, keys: &MeshKeys, is_rotating: bool) -> Option<SecretProblem> {
        let is_changed = self.hash_key != keys.hash_key;
        match (keys.is_hash_key_derived, is_changed) {
            (true, true) => Some(SecretProblem::DerivedKeyChanged),
            (true, false) => is_rotating.then_some(SecretProblem::DerivedKey),
            (false, _) => is_changed.then_some(SecretProblem::KeyFileChanged),
        }
    }
}
