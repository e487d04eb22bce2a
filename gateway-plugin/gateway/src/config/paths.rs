//! Resolves relative paths in a configuration file against the file's directory.
//!
//! Path settings are recognized by name: they end in `file`, `files` or `dir`. The rule is applied to the TOML document
//! before it is deserialized into [`Settings`](super::Settings), so it covers new settings automatically and never
//! affects flags or environment variables. A test checks the naming rule against the field types.

use std::path::Path;

use toml::de::{DeTable, DeValue};

use super::error::ConfigError;

/// Paths, or tables of paths, that do not follow the naming rule.
const OTHER_PATHS: [&str; 2] = ["kubeconfig", "tokenizers"];
/// Tables keyed by model name. They are skipped, because a model name could look like a path setting.
pub(super) const BY_MODEL: [&str; 5] = [
    "admission_control",
    "by_model",
    "aliases",
    "routing_mode",
    "attention_chunks",
];

/// Prepends `directory` to every relative path in `document`.
///
/// Symbolic links are not resolved. Kubernetes mounts a file as a link into a directory that it deletes at the next
/// update.
///
/// # Errors
/// [`ConfigError`] if a resulting path is not valid UTF-8.
pub(super) fn resolve_all(document: &mut DeTable<'_>, directory: &Path) -> Result<(), ConfigError> {
    resolve_table(document, None, directory)
}

pub(super) fn is_path(key: &str) -> bool {
    matches!(key.rsplit('_').next(), Some("file" | "files" | "dir")) || OTHER_PATHS.contains(&key)
}

/// Resolves the paths in a table. `setting` is the enclosing path setting, if any, in which case every value is a path.
fn resolve_table(
    table: &mut DeTable<'_>,
    setting: Option<&str>,
    directory: &Path,
) -> Result<(), ConfigError> {
    for (key, value) in table.iter_mut() {
        let key: &str = key.get_ref();
        if setting.is_some() || !BY_MODEL.contains(&key) {
            let setting = setting.or(is_path(key).then_some(key));
            resolve(value.get_mut(), setting, directory)?;
        }
    }
    Ok(())
}

/// Resolves the paths in a value recursively. A string is a path only if it belongs to a path `setting`.
fn resolve(
    value: &mut DeValue<'_>,
    setting: Option<&str>,
    directory: &Path,
) -> Result<(), ConfigError> {
    match (value, setting) {
        (DeValue::Table(table), _) => resolve_table(table, setting, directory),
        (DeValue::Array(items), _) => items
            .iter_mut()
            .try_for_each(|item| resolve(item.get_mut(), setting, directory)),
        // An empty path stays empty. Joining it would silently turn it into the directory itself.
        (DeValue::String(path), Some(setting)) if !path.is_empty() => {
            let joined = directory.join(&**path).into_os_string().into_string();
            let joined = joined.map_err(|joined| {
                let problem = format!("{joined:?} is not valid UTF-8; rename the directory");
                ConfigError::new(setting, problem)
            })?;
            *path = joined.into();
            Ok(())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    fn read(text: &str) -> Result<Settings, ConfigError> {
        Settings::parse_in(text, Path::new("etc/covey"))
    }

    /// Returns the names and types of the fields of all structs that are read from a configuration file.
    fn fields() -> Vec<(String, String)> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/config");
        let files = std::fs::read_dir(folder).expect("a directory");
        let text: String = files
            .filter_map(|file| std::fs::read_to_string(file.ok()?.path()).ok())
            .collect();
        let items = text.split("\n#[derive(").skip(1);
        items
            .filter(|item| item.lines().take(1).any(|it| it.contains("Deserialize")))
            .flat_map(|item| item.lines().take_while(|line| *line != "}"))
            .filter_map(|line| line.trim().strip_prefix("pub ")?.split_once(": "))
            .map(|(name, kind)| (name.to_owned(), kind.to_owned()))
            .collect()
    }

    #[test]
    fn the_rule_finds_exactly_the_settings_that_are_paths() {
        let fields = fields();
        assert!(fields.iter().filter(|(name, _)| is_path(name)).count() >= 9);
        for (name, kind) in fields {
            assert_eq!(
                is_path(&name),
                kind.contains("Path"),
                "{name}: {kind} the name of a path, and only of a path, ends with file, files or dir"
            );
            assert_eq!(
                BY_MODEL.contains(&name.as_str()),
                kind.contains("Map<") && !is_path(&name),
                "{name}: {kind} BY_MODEL lists the tables whose keys the operator chooses"
            );
        }
    }

    #[test]
    fn relative_paths_start_at_the_file_in_every_form_of_toml() {
        let settings = read(
            "kubeconfig = '../kube'\nkeys = [{ name = 'a', file = 'a.key' }]\nadmin.token_file = '/run/token'\n\
             [tokens.tokenizers]\n'*' = 'all'\naliases = 'one'\n[tls]\ncert_file = 'c'\nkey_file = ''",
        )
        .expect("valid");
        let tls = settings.tls.expect("set");
        for (path, expected) in [
            (&settings.kubeconfig.expect("set"), "etc/covey/../kube"),
            (&settings.keys[0].file, "etc/covey/a.key"),
            (&settings.admin.token_file.expect("set"), "/run/token"),
            (&settings.tokens.tokenizers["*"], "etc/covey/all"),
            (&settings.tokens.tokenizers["aliases"], "etc/covey/one"),
            (&tls.cert_file, "etc/covey/c"),
            (&tls.key_file, ""),
        ] {
            assert_eq!(path, Path::new(expected));
        }
    }

    #[test]
    fn a_model_that_is_named_like_a_path_is_not_changed() {
        let settings = read("aliases.my_file = 'm'\nrouting_mode.dir = 'off'").expect("valid");
        assert_eq!(settings.aliases["my_file"], "m");
        assert_eq!(settings.routing_mode["dir"], "off");
    }

    #[test]
    fn errors_after_a_path_keep_their_line() {
        let error = read("kubeconfig = 'k'\n\nadmin.token_file = 3").expect_err("no path");
        assert!(error.to_string().starts_with("line 3: "), "{error}");
    }
}
