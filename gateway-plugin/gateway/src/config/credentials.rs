//! [`Credentials`]: the keys, tokens and certificates in the files that the settings name.
//!
//! A running gateway reads these files again and again. Each credential that cannot be used keeps its previous value, so a
//! damaged file affects no other one. A key that has been removed from its file is revoked, whatever else is wrong.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::http::HeaderValue;
use covey_status::small_file::{self, CREDENTIAL_MIB_MAX};
use rustls::ServerConfig;

use super::error::ConfigError;
use super::key_file::{BYTES_MIN, KeyFile, valid_keys};
use super::settings::Settings;
use super::tls;
use super::truncation::CompleteFiles;

/// The contents of all credential files at one moment, or why a file could not be read.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct CredentialFiles(BTreeMap<PathBuf, Result<String, String>>);

impl CredentialFiles {
    pub(super) fn read(settings: &Settings) -> Self {
        let tls = settings.tls.iter();
        let paths = (settings.keys.iter().map(|key| &key.file))
            .chain(&settings.admin.token_file)
            .chain(worker_key_files(settings).map(|(_, path)| path))
            .chain(tls.flat_map(|tls| [&tls.cert_file, &tls.key_file]))
            .chain(&settings.kubeconfig);

        let mut files = BTreeMap::new();
        for path in paths {
            files.entry(path.clone()).or_insert_with(|| read_file(path));
        }
        Self(files)
    }

    /// Reads the same files again. A pipe, such as `/dev/stdin`, keeps the content that it had.
    pub(crate) fn read_again(&self) -> Self {
        let mut files = BTreeMap::new();
        for (path, previous) in &self.0 {
            let is_pipe = path
                .metadata()
                .is_ok_and(|file| !file.is_file() && !file.is_dir());
            let content = if is_pipe {
                previous.clone()
            } else {
                read_file(path)
            };
            files.insert(path.clone(), content);
        }
        Self(files)
    }

    /// Returns these files, with the new content of each on which two consecutive reads agree. A single read can see a file
    /// that is half written.
    pub(crate) fn with_stable_changes(&self, earlier: &Self, later: &Self) -> Self {
        let mut files = self.clone();
        for (path, content) in &mut files.0 {
            if let Some(new) = later.0.get(path)
                && earlier.0.get(path) == Some(new)
            {
                content.clone_from(new);
            }
        }
        files
    }

    /// Returns these files, with an error for each that is cut off.
    fn without_truncated(mut self, complete: &mut CompleteFiles) -> Self {
        for (path, content) in &mut self.0 {
            if let Ok(text) = content
                && let Err(problem) = complete.accept(path, text)
            {
                *content = Err(problem);
            }
        }
        self
    }

    fn text(&self, setting: &str, path: &Path) -> Result<&str, ConfigError> {
        let content = self.0[path].as_deref();
        content.map_err(|error| ConfigError::new(setting, format!("cannot read {path:?}: {error}")))
    }
}

/// The credentials in use.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    /// The files as they were last applied.
    pub(crate) files: CredentialFiles,
    complete_files: CompleteFiles,
    /// The keys of each tenant, by name.
    pub(super) tenant_keys: BTreeMap<String, KeyFile>,
    pub(super) admin_tokens: KeyFile,
    /// The `Authorization` header for each file with a worker's key.
    pub(super) worker_keys: BTreeMap<PathBuf, HeaderValue>,
    pub(super) tls: Option<Arc<ServerConfig>>,
    /// The text of the kubeconfig file, which service discovery reads for itself.
    pub(crate) kubeconfig: Option<String>,
}

impl Credentials {
    /// Reads all credentials, and fails if any cannot be used.
    pub(super) fn load(settings: &Settings) -> Result<Self, ConfigError> {
        let mut credentials = Self::default();
        let errors = credentials.update(settings, CredentialFiles::read(settings));
        errors.into_iter().next().map_or(Ok(credentials), Err)
    }

    /// Takes over what the `running` credentials know about earlier contents, after a reload.
    ///
    /// # Errors
    /// [`ConfigError`] if a file is cut off.
    pub(crate) fn continue_from(&mut self, running: &Self) -> Result<(), ConfigError> {
        self.complete_files = running.complete_files.clone();
        for (path, content) in &self.files.0 {
            let Ok(text) = content else { continue };
            self.complete_files.accept(path, text).map_err(|problem| {
                ConfigError::new("configuration", format!("cannot use {path:?}: {problem}"))
            })?;
        }
        Ok(())
    }

    /// Applies what is usable in `files`, and returns what is not.
    pub(super) fn update(
        &mut self,
        settings: &Settings,
        files: CredentialFiles,
    ) -> Vec<ConfigError> {
        self.files = files.clone();
        let files = files.without_truncated(&mut self.complete_files);
        let mut errors = self.update_tenant_keys(settings, &files);

        if let Some(path) = &settings.admin.token_file {
            match revoke_and_list(&mut self.admin_tokens, &files, "admin.token_file", path) {
                Ok(tokens) => self.admin_tokens = tokens,
                Err(error) => errors.push(error),
            }
        }

        let worker_keys: BTreeMap<_, _> = worker_key_files(settings)
            .map(|(setting, path)| (path, setting))
            .collect();
        for (path, setting) in worker_keys {
            match authorization(&files, setting, path) {
                Ok(header) => _ = self.worker_keys.insert(path.clone(), header),
                Err(error) => errors.push(error),
            }
        }

        errors.extend(self.update_tls(settings, &files).err());
        errors.extend(self.update_kubeconfig(settings, &files).err());
        errors
    }

    fn update_tenant_keys(
        &mut self,
        settings: &Settings,
        files: &CredentialFiles,
    ) -> Vec<ConfigError> {
        // All revocations come first, so that a key can move from one tenant to another.
        let mut listed = Vec::new();
        let mut owners = HashMap::new();
        for key in &settings.keys {
            let current = self.tenant_keys.entry(key.name.clone()).or_default();
            listed.push(revoke_and_list(current, files, "keys", &key.file));
            owners.extend(current.reserved().map(|secret| (secret.clone(), &key.name)));
        }

        let mut errors = Vec::new();
        for (key, listed) in settings.keys.iter().zip(listed) {
            let file = match listed {
                Ok(file) => file,
                Err(error) => {
                    errors.push(error);
                    continue;
                }
            };

            let other_owner = file
                .reserved()
                .filter_map(|secret| owners.get(secret))
                .find(|owner| ***owner != key.name);
            if let Some(other) = other_owner {
                let problem = format!(
                    "{:?}: the file contains the same key as {other:?}",
                    key.name
                );
                errors.push(ConfigError::new("keys", problem));
                continue;
            }
            owners.extend(file.reserved().map(|secret| (secret.clone(), &key.name)));
            self.tenant_keys.insert(key.name.clone(), file);
        }
        errors
    }

    /// Replaces the certificate and its private key, which are only used if they belong together.
    fn update_tls(
        &mut self,
        settings: &Settings,
        files: &CredentialFiles,
    ) -> Result<(), ConfigError> {
        if let Some(paths) = &settings.tls {
            let chain = files.text("tls.cert_file", &paths.cert_file)?;
            let key = files.text("tls.key_file", &paths.key_file)?;
            self.tls = Some(tls::certificate(paths, chain, key)?);
        }
        Ok(())
    }

    /// Notes a new kubeconfig file. Until there has been a usable one, service discovery reports the errors.
    fn update_kubeconfig(
        &mut self,
        settings: &Settings,
        files: &CredentialFiles,
    ) -> Result<(), ConfigError> {
        let Some(path) = &settings.kubeconfig else {
            return Ok(());
        };

        let text = files.text("kubeconfig", path);
        match text.and_then(|text| check_kubeconfig(text, path)) {
            Ok(text) => self.kubeconfig = Some(text.to_owned()),
            Err(error) if self.kubeconfig.is_some() => return Err(error),
            Err(_) => {}
        }
        Ok(())
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

fn read_file(path: &Path) -> Result<String, String> {
    small_file::read_lossy(path, CREDENTIAL_MIB_MAX).map_err(|error| error.to_string())
}

/// Returns the files with the workers' keys, each with the setting that names it.
fn worker_key_files(settings: &Settings) -> impl Iterator<Item = (&'static str, &PathBuf)> {
    let shared = settings.engines.api_key_file.iter();
    let own = settings
        .workers
        .iter()
        .flat_map(|worker| &worker.api_key_file);
    (shared.map(|path| ("engines.api_key_file", path)))
        .chain(own.map(|path| ("workers.api_key_file", path)))
}

/// Returns the keys in a file, and removes those that it no longer accepts from `current`.
fn revoke_and_list(
    current: &mut KeyFile,
    files: &CredentialFiles,
    setting: &str,
    path: &Path,
) -> Result<KeyFile, ConfigError> {
    let text = files.text(setting, path)?;
    current.revoke_missing(text);
    KeyFile::parse(text).ok_or_else(|| invalid_key(setting, path, "one key per line, each"))
}

/// Returns the `Authorization` header for workers.
fn authorization(
    files: &CredentialFiles,
    setting: &str,
    path: &Path,
) -> Result<HeaderValue, ConfigError> {
    let text = files.text(setting, path)?;
    let key = match Vec::from_iter(valid_keys(text))[..] {
        [key] if KeyFile::parse(text).is_some() => key,
        _ => return Err(invalid_key(setting, path, "one line")),
    };

    let mut header = HeaderValue::try_from(format!("Bearer {key}"))
        .expect("the key should contain only printable ASCII characters");
    header.set_sensitive(true);
    Ok(header)
}

fn invalid_key(setting: &str, path: &Path, form: &str) -> ConfigError {
    let problem = format!(
        "{path:?} must contain {form} of at least {BYTES_MIN} letters, digits or symbols, not starting with #: openssl rand -hex 24"
    );
    ConfigError::new(setting, problem)
}

/// Checks the syntax of a kubeconfig file. The parser's message is left out, because it can quote a token.
fn check_kubeconfig<'a>(text: &'a str, path: &Path) -> Result<&'a str, ConfigError> {
    #[cfg(feature = "kubernetes")]
    let is_valid =
        kube::config::Kubeconfig::from_yaml(text).is_ok_and(|file| !file.clusters.is_empty());
    #[cfg(not(feature = "kubernetes"))]
    let is_valid = true;

    if !is_valid {
        return Err(ConfigError::new(
            "kubeconfig",
            format!("{path:?} is not a kubeconfig file with a cluster"),
        ));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::secrets::Secret;

    const OLD: &str = "old-0123456789abcdef";
    const NEW: &str = "new-0123456789abcdef";
    const OTHER: &str = "other-0123456789abcdef";

    /// Starts with `OLD` for tenant a and `OTHER` for b. Returns a's valid keys after an update, and the number of errors.
    fn after(a: Result<&str, &str>, b: &str) -> (Vec<&'static str>, usize) {
        let settings =
            Settings::parse("keys = [{ name = 'a', file = 'a' }, { name = 'b', file = 'b' }]")
                .expect("valid");
        let files = |a: Result<&str, &str>, b: &str| {
            let a = a.map(str::to_owned).map_err(str::to_owned);
            CredentialFiles([("a".into(), a), ("b".into(), Ok(b.to_owned()))].into())
        };
        let mut credentials = Credentials::default();
        assert_eq!(credentials.update(&settings, files(Ok(OLD), OTHER)), []);

        let errors = credentials.update(&settings, files(a, b));
        let is_valid = |key: &&str| {
            credentials.tenant_keys["a"]
                .valid
                .contains(&Secret::new(key))
        };
        (
            [OLD, NEW, OTHER].into_iter().filter(is_valid).collect(),
            errors.len(),
        )
    }

    #[test]
    fn a_damaged_file_keeps_its_keys() {
        assert_eq!(after(Err("gone"), OTHER), (vec![OLD], 1));
        assert_eq!(after(Ok("short"), OTHER), (vec![OLD], 1));
        assert_eq!(after(Ok(&OLD[..BYTES_MIN]), OTHER), (vec![OLD], 1));
        assert_eq!(
            after(Ok(&format!("{OLD}\n{NEW}\nshort")), OTHER),
            (vec![OLD], 1)
        );
        assert_eq!(after(Ok(&format!("{OLD}\n{OTHER}")), OTHER), (vec![OLD], 1));
    }

    #[test]
    fn a_removed_key_is_revoked_whatever_else_is_wrong() {
        assert_eq!(after(Ok(""), OTHER), (vec![], 1));
        assert_eq!(after(Ok(&format!("#{OLD}")), OTHER), (vec![], 1));
        assert_eq!(after(Ok(&format!("revoked {OLD}")), OTHER), (vec![], 0));
        assert_eq!(after(Ok(&format!("{NEW}\nshort")), OTHER), (vec![], 1));
        assert_eq!(after(Ok(OTHER), OTHER), (vec![], 1));
        assert_eq!(after(Ok(NEW), "short"), (vec![NEW], 1));
        assert_eq!(
            after(Ok(&format!("# {OLD}\r\n{NEW}\r\n\r\n")), OTHER),
            (vec![NEW], 0)
        );
    }

    #[test]
    fn no_tenant_gets_the_salt_of_another() {
        let revoked = format!("revoked {OLD}\n{NEW}");
        assert_eq!(after(Ok(&revoked), OTHER), (vec![NEW], 0));
        assert_eq!(after(Ok(&revoked), OLD), (vec![NEW], 1));
    }

    #[test]
    fn a_comment_in_another_encoding_is_no_damage() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, [b"# M\xfcller\n", NEW.as_bytes()].concat()).expect("written");
        let text = read_file(file.path()).expect("readable");
        assert_eq!(after(Ok(&text), OTHER), (vec![NEW], 0));
    }

    #[test]
    fn a_file_that_keeps_changing_delays_no_other() {
        let files = |a: &str, b: &str| {
            CredentialFiles([("a".into(), Ok(a.into())), ("b".into(), Ok(b.into()))].into())
        };
        let applied = files(OLD, "1").with_stable_changes(&files(NEW, "2"), &files(NEW, "3"));
        assert!(applied == files(NEW, "1"));
    }

    #[test]
    fn a_file_that_can_be_read_only_once_keeps_its_content() {
        let files = CredentialFiles([("/dev/null".into(), Ok(OLD.to_owned()))].into());
        assert!(files.read_again() == files);
    }

    #[test]
    fn keys_can_overlap_and_move_between_tenants() {
        assert_eq!(
            after(Ok(&format!("{NEW}\n{OLD}\n")), OTHER),
            (vec![OLD, NEW], 0)
        );
        assert_eq!(after(Ok(OTHER), OLD), (vec![OTHER], 0));
    }
}
