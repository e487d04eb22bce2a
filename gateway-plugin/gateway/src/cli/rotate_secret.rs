//! `covey rotate-secret` takes one step of a secret rotation, by editing a secret file.
//!
//! The operator copies the file to the gateways after each step. A local gateway may be reading it, so it is replaced
//! atomically, with the same owner and permissions.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use covey_mesh_net::{RotationStep, SecretFile};

/// Arguments of `covey rotate-secret`.
#[derive(Clone, Debug, Args)]
pub struct RotateSecretArgs {
    /// The step to take. Take all three in this order, and copy the file to every gateway after each.
    #[arg(value_name = "STEP")]
    step: Step,
    /// The secret file to edit.
    #[arg(
        value_name = "FILE",
        env = "COVEY_MESH_SECRET_FILE",
        default_value = "mesh.secret"
    )]
    file: PathBuf,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Step {
    Accept,
    Present,
    Revoke,
}

/// Takes the step and returns the text to print, which names secrets only by their fingerprints.
///
/// # Errors
/// Fails if the file is invalid or cannot be replaced, or if another step must come first. The file is unchanged then.
pub fn rotate_secret(args: &RotateSecretArgs) -> Result<String, String> {
    let step = match args.step {
        Step::Accept => RotationStep::Accept,
        Step::Present => RotationStep::Present,
        Step::Revoke => RotationStep::Revoke,
    };
    let path = args.file.display();

    let old = SecretFile::read(&args.file).map_err(|error| error.to_string())?;
    let mut new = old.clone();
    new.rotate(step)
        .map_err(|error| format!("{path}: {error}"))?;
    let secrets = new.secrets().map_err(|error| error.to_string())?;
    let fingerprints = Vec::from_iter(secrets.fingerprints()).join(", also accepted ");

    let outcome = if new == old {
        format!("{path} is unchanged, because this step has nothing to do.")
    } else {
        replace(&args.file, &new.to_text())
            .map_err(|error| format!("cannot replace {path}: {error}; nothing has changed"))?;
        format!("Updated {path}.")
    };

    let afterwards = match step {
        RotationStep::Accept => "Then run the step `present`.",
        RotationStep::Present => "Then run the step `revoke`.",
        RotationStep::Revoke if new == old => "To start a rotation, run the step `accept`.",
        RotationStep::Revoke => "That completes the rotation.",
    };
    Ok(format!(
        "{outcome}\nCopy it to every gateway, and wait until `covey status` shows this for all of them:\n  secret {fingerprints}\n{afterwards}\n"
    ))
}

/// Replaces the contents of a file, or of the file that a symbolic link points to, in one step.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    let original = fs::metadata(&path)?;

    let draft_path = path.with_extension(format!("{}.new", std::process::id()));
    let mut draft = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&draft_path)?;

    let mut finish = || {
        fchown(&draft, Some(original.uid()), Some(original.gid()))?;
        draft.set_permissions(original.permissions())?;
        draft.write_all(text.as_bytes())?;
        draft.sync_all()?;
        fs::rename(&draft_path, &path)
    };
    finish().inspect_err(|_| {
        let _ = fs::remove_file(&draft_path);
    })
}
