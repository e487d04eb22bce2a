//! The secret file: its two forms, damaged files, and the steps of a rotation.

use std::fs;
use std::path::PathBuf;

use covey_mesh_net::{
    RotationError, RotationStep, SecretError, SecretFile, StartError, derive_hash_key,
};

use crate::support::{net, try_gateway};

struct Dir(tempfile::TempDir);

impl Dir {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    fn file(&self, content: &[u8], mode: u32) -> PathBuf {
        let path = self.0.path().join("secret");
        fs::write(&path, content).expect("writes");
        set_mode(&path, mode);
        path
    }
}

#[cfg(unix)]
fn set_mode(path: &std::path::Path, mode: u32) {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("sets the mode");
}

#[cfg(not(unix))]
fn set_mode(_: &std::path::Path, _: u32) {}

fn read(content: impl AsRef<[u8]>) -> Result<SecretFile, SecretError> {
    SecretFile::read(&Dir::new().file(content.as_ref(), 0o600))
}

#[test]
fn editors_do_not_change_the_contents() {
    let wrapped_base64 = format!("{}\n{}==\n", "a+/".repeat(21), "b".repeat(23));
    for text in [
        SecretFile::generate().to_text(),
        "ab".repeat(32) + "\n",
        wrapped_base64,
    ] {
        let expected = read(&text).expect("valid");
        for edited in [
            text.replace('\n', "\r\n"),
            format!("\u{feff}{text}"),
            format!("\n{text} \n\n"),
            text.trim().to_owned(),
        ] {
            assert_eq!(read(&edited).expect("valid"), expected, "{edited:?}");
        }
    }
}

#[test]
fn a_file_that_is_cut_off_or_has_lost_an_entry_is_rejected_without_being_quoted() {
    let text = SecretFile::generate().to_text();
    let text = text.trim_end();
    let values = Vec::from_iter(text.lines().filter_map(|line| line.split('"').nth(1)));
    let entries = &text[text.find("\nsecret").expect("an entry") + 1..];

    let mut damaged = vec![
        text.replace('"', ""),
        entries.replace(" = ", ": "),
        entries.replace([' ', '"'], ""),
    ];
    for whole in [text, entries] {
        damaged.extend((0..whole.len()).map(|end| whole[..end].to_owned()));
    }
    damaged.extend(entries.lines().map(|line| text.replace(line, "")));
    damaged.extend(entries.lines().map(|line| format!("{text}\n{line}")));
    damaged.extend(values.iter().map(|value| format!("{text}\n{value}")));
    damaged.extend(values.iter().map(|value| format!("{text}\n{value} = 'x'")));

    for text in damaged {
        let error = read(&text).expect_err(&text);
        let shown = format!("{error} {error:?}");
        assert!(
            values.iter().all(|value| !shown.contains(&value[..12])),
            "{shown}"
        );
    }
}

#[test]
fn errors_for_invalid_secret_files_contain_the_problem_and_the_solution() {
    let secret = format!("secret = '{}'\n", "s".repeat(32));
    let with_key = |key: &str| format!("{secret}hash_key = '{key}'\n");
    let valid = with_key(&"ab".repeat(32));

    for (content, words) in [
        (b" \n".to_vec(), "is empty"),
        (b"hunter2\n".to_vec(), "`secret` must have at least 32"),
        (vec![b'x'; 5_000], "more than 4096 bytes"),
        (vec![0xff; 32], "not UTF-8"),
        (secret.clone().into(), "`hash_key` is missing"),
        (with_key(&"0".repeat(64)).into(), "not all zero"),
        (with_key(&"+f".repeat(32)).into(), "64 hexadecimal"),
        (with_key(&"a".repeat(63)).into(), "64 hexadecimal"),
        (format!("{valid}next_secret = ''").into(), "`next_secret`"),
        (format!("{valid}nxt_secret = ''").into(), "line 3"),
    ] {
        let error = read(content).expect_err(words).to_string();
        assert!(
            error.contains(words) && error.contains("covey init"),
            "{error}"
        );
    }

    let dir = Dir::new();
    let error = SecretFile::read(&dir.0.path().join("nowhere")).expect_err("missing");
    assert!(error.to_string().contains("does not exist"), "{error}");
    assert!(matches!(
        SecretFile::read(std::path::Path::new("/")),
        Err(SecretError::Unreadable { .. })
    ));
}

#[test]
fn a_rotation_keeps_the_hash_key_and_cannot_skip_a_step() {
    use RotationStep::{Accept, Present, Revoke};
    let bare_secret = "ab".repeat(32);
    let bare = read(&bare_secret).expect("valid");
    assert_eq!(bare.hash_key(), derive_hash_key(bare_secret.as_bytes()));

    let fingerprints = |file: &SecretFile| {
        let secrets = file.secrets().expect("valid");
        Vec::from_iter(secrets.fingerprints().map(str::to_owned))
    };
    for original in [SecretFile::generate(), bare] {
        let mut file = original.clone();
        let mut history = vec![fingerprints(&file)];
        for (step, too_early, error) in [
            (Accept, Revoke, RotationError::NotPresented),
            (Present, Accept, RotationError::NotRevoked),
            (Revoke, Present, RotationError::NotAccepted),
        ] {
            file.rotate(step).expect("the next step");
            let written = read(file.to_text()).expect("valid");
            assert_eq!(written.hash_key(), original.hash_key());
            history.push(fingerprints(&written));

            assert_eq!(file.rotate(step), Ok(()));
            assert_eq!(file.rotate(too_early), Err(error));
            assert_eq!(file, written);
        }

        let old = history[0][0].as_str();
        let new = history[3][0].as_str();
        assert_eq!(
            history,
            [vec![old], vec![old, new], vec![new, old], vec![new]]
        );
    }
}

#[cfg(unix)]
#[test]
fn a_secret_file_that_other_users_can_access_is_rejected() {
    let dir = Dir::new();
    for mode in [0o644, 0o664, 0o604, 0o620, 0o666] {
        let error = SecretFile::read(&dir.file(&[b'a'; 44], mode))
            .expect_err("must not load")
            .to_string();
        assert!(error.contains("chmod 600"), "{mode:o}: {error}");
    }
}

#[test]
fn a_short_secret_prevents_the_start() {
    let mut short = net(&[]);
    short.secret = std::sync::Arc::from(*b"too short");
    assert!(matches!(
        try_gateway("a", Some(short), |_| {}),
        Err(StartError::SecretTooShort { bytes: 9 })
    ));
}
