//! Settings of the mesh: secrets, hash keys and addresses.

use super::*;

#[test]
fn a_secret_that_is_missing_short_or_readable_by_others_is_rejected() {
    let with = |secret: &File, words: &[&str]| {
        rejected(&format!("mesh.secret_file = '{}'", secret.path()), words)
    };
    with(&File::new(b"\n", 0o600), &["--mesh-secret-file", "empty"]);
    with(
        &File::new(b"short", 0o600),
        &["--mesh-secret-file", "at least 32"],
    );
    with(
        &File::new(&[b'k'; 40], 0o644),
        &["--mesh-secret-file", "chmod 600"],
    );
    rejected(
        "mesh.secret_file = '/no/file'",
        &["--mesh-secret-file", "/no/file"],
    );
}

#[test]
fn the_secret_file_holds_the_hash_key_and_the_accepted_secrets() {
    let mut contents = covey_mesh_net::SecretFile::generate();
    contents
        .rotate(covey_mesh_net::RotationStep::Accept)
        .expect("the first step");
    let text = contents.to_text();
    let file = File::new(text.as_bytes(), 0o600);

    let config = flags(&["--mesh-secret-file", file.path()]).expect("valid");
    assert_eq!(config.covey.mesh.hash_key, contents.hash_key());
    let net = config.covey.mesh.net.as_ref().expect("a mesh");
    assert_eq!(net.accepted_secrets.len(), 1);

    // The secret file is TOML too, so it may be mistaken for the configuration.
    let mistake = flags(&["--config", file.path()]).expect_err("rejected");
    let shown = format!("{config:?} {} {mistake}", config.summary());
    for value in text.lines().filter_map(|line| line.split('"').nth(1)) {
        assert!(!shown.contains(value), "{shown}");
    }
}

#[test]
fn flags_and_the_file_take_the_same_seeds_and_listen_where_the_seeds_can_answer() {
    let secret = File::secret();
    for (seeds, expected, listen) in [
        (
            "10.0.0.1, 10.0.0.2:1",
            "10.0.0.1:7080 10.0.0.2:1",
            "0.0.0.0:7080",
        ),
        ("covey.internal", "covey.internal:7080", "[::]:7080"),
        (
            "10.0.0.1,fd00::1",
            "10.0.0.1:7080 [fd00::1]:7080",
            "[::]:7080",
        ),
        ("localhost:1", "localhost:1", "127.0.0.1:7080"),
        ("[::1]:1", "[::1]:1", "[::1]:7080"),
        ("", "", "127.0.0.1:7080"),
    ] {
        let from_flags = flags(&["--mesh-secret-file", secret.path(), "--mesh-seeds", seeds]);
        let from_file = parse(&format!(
            "mesh = {{ secret_file = '{}', seeds = ['{seeds}'] }}",
            secret.path()
        ));

        for config in [from_flags, from_file] {
            let net = config.expect("valid").covey.mesh.net.expect("a mesh");
            assert_eq!(net.seeds.join(" "), expected);
            assert_eq!(net.listen.to_string(), listen, "{seeds}");
        }
    }
}

#[test]
fn an_address_that_other_gateways_cannot_reach_is_rejected() {
    let secret = File::secret();
    let with = |extra: &str| {
        parse(&format!(
            "[mesh]\nname = 'a'\nsecret_file = '{}'\n{extra}",
            secret.path()
        ))
    };
    for extra in ["advertise = '0.0.0.0:7080'", "advertise = '::'"] {
        contains(
            &with(extra).expect_err("rejected"),
            &["mesh.advertise (--mesh-advertise)", "reach this host"],
        );
    }
    for extra in [
        "listen = '0.0.0.0:7080'",
        "listen = '[::]:7080'",
        "advertise = 'host'",
        "advertise = 'host:1'",
    ] {
        assert!(with(extra).is_ok(), "{extra}");
    }
    for seed in ["a b", "host:0", "http://h:1", "0.0.0.0", "[h]:1", "h:99999"] {
        contains(
            &with(&format!("seeds = ['{seed}']")).expect_err("rejected"),
            &["mesh.seeds (--mesh-seeds)", seed],
        );
    }
    assert!(with("seeds = ['127.0.0.1:7080', 'localhost:1', '[::1]:7']").is_ok());
}

#[test]
fn a_loopback_worker_needs_an_id_if_other_gateways_are_on_other_hosts() {
    let secret = File::secret();
    let with = |worker: &str, mesh: &str| {
        parse_only(&format!(
            "models = ['m']\nworkers = [{{ {worker} }}]\n[mesh]\nsecret_file = '{}'\n{mesh}",
            secret.path()
        ))
        .map(|_| ())
    };
    let error =
        with("url = 'http://localhost:8000'", "seeds = ['10.0.0.2:7080']").expect_err("rejected");
    contains(&error, &["http://localhost:8000", "--worker ID=URL"]);
    assert!(with("url = 'http://127.0.0.1:8000'", "listen = '10.0.0.1:7080'").is_err());
    assert_eq!(
        with(
            "id = 'w', url = 'http://127.0.0.1:8000'",
            "seeds = ['10.0.0.2:7080']"
        ),
        Ok(())
    );
    assert_eq!(
        with(
            "url = 'http://127.0.0.1:8000'",
            "seeds = ['127.0.0.2:7080']"
        ),
        Ok(())
    );
}
