//! [`Rotation`]: reads the secret files of a running gateway again, and passes changed secrets to the mesh.
//!
//! The files are polled, because Kubernetes replaces a mounted file by changing a link above it. The hash key never
//! changes while a gateway runs.

use covey_crdt::hash::HashKey;
use covey_mesh::input::Problem;
use covey_mesh_net::{Mesh, Secrets};
use covey_status::own::problem;
use covey_status::{IncidentKind, SecretProblem};
use tracing::{info, warn};

use crate::config::{Config, MeshKeys};

/// The secrets that the mesh uses, and what is wrong with their files.
pub(crate) struct Rotation {
    /// `None` if the mesh is off.
    secrets: Option<Secrets>,
    /// The key in use.
    hash_key: HashKey,
    /// The result of the last poll.
    last_read: Option<Result<MeshKeys, String>>,
    is_last_read_applied: bool,
    /// The problem, and the error that describes it.
    problem: Option<(SecretProblem, String)>,
}

impl Rotation {
    /// Creates the state of a gateway whose mesh has started with `config`.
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

    /// Returns the fingerprints of the secrets, the presented one first, separated by spaces.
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

    /// Applies the result of a poll if the previous poll had the same one. A single poll can see a file that is half
    /// written, or one file before an update and another one after it. It could then drop a secret that peers still
    /// present.
    pub(super) fn on_poll(&mut self, mesh: &Mesh, read: Result<MeshKeys, String>) {
        if self.last_read.as_ref() != Some(&read) {
            (self.last_read, self.is_last_read_applied) = (Some(read), false);
        } else if !self.is_last_read_applied {
            self.apply(mesh, read);
        }
    }

    pub(super) fn apply(&mut self, mesh: &Mesh, read: Result<MeshKeys, String>) {
        let applied = read.as_ref().map_err(String::clone).and_then(|keys| {
            let secrets = Secrets::new(&keys.secret, &keys.accepted);
            let secrets = secrets.map_err(|error| error.to_string())?;
            let is_rotating = secrets.fingerprints().count() > 1;
            self.use_secrets(mesh, secrets);
            Ok(self.check_hash_key(keys, is_rotating))
        });
        let problem = match applied {
            Ok(problem) => problem.map(|problem| (problem, String::new())),
            Err(error) => Some((SecretProblem::Unusable, error)),
        };
        if let Some((new, error)) = problem.as_ref().filter(|_| problem != self.problem) {
            warn!("{}", new.text(error));
        }
        self.problem = problem;
        (self.last_read, self.is_last_read_applied) = (Some(read), true);
    }

    fn use_secrets(&mut self, mesh: &Mesh, secrets: Secrets) {
        if self.secrets.as_ref() != Some(&secrets) {
            mesh.set_secrets(secrets.clone());
            self.secrets = Some(secrets);
            let fingerprints = self.fingerprints();
            info!(
                fingerprints,
                "the mesh secrets have changed; the first one is presented"
            );
        }
    }

    /// Detects that a restart would change the hash key, now or after the next step of a rotation.
    fn check_hash_key(&self, keys: &MeshKeys, is_rotating: bool) -> Option<SecretProblem> {
        let is_changed = self.hash_key != keys.hash_key;
        match (keys.is_hash_key_derived, is_changed) {
            (true, true) => Some(SecretProblem::DerivedKeyChanged),
            (true, false) => is_rotating.then_some(SecretProblem::DerivedKey),
            (false, _) => is_changed.then_some(SecretProblem::KeyFileChanged),
        }
    }
}
