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
        &["--mesh-secret-file", "5 bytes", "32"],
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
fn the_hash_key_comes_from_the_secret_or_a_file() {
    let secret = File::secret();
    let base = format!("[mesh]\nname = 'a'\nsecret_file = '{}'\n", secret.path());
    let key =
        |extra: &str| parse(&format!("{base}{extra}")).map(|config| config.covey.mesh.hash_key);
    assert_eq!(key(""), Ok(covey_mesh_net::derive_hash_key(&[b'k'; 40])));
    let file = File::new(
        b"000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f\n",
        0o600,
    );
    let expected = covey_crdt::hash::HashKey::new(std::array::from_fn(|i| i as u8));
    assert_eq!(
        key(&format!("hash_key_file = '{}'", file.path())),
        Ok(expected)
    );
    for bad in [&b"xyz"[..], &[0; 32], b"", &[b'g'; 64], &[b'a'; 32]] {
        let file = File::new(bad, 0o600);
        contains(
            &key(&format!("hash_key_file = '{}'", file.path())).expect_err("rejected"),
            &["mesh.hash_key_file", "64 hex"],
        );
    }
}

#[test]
fn accepted_secrets_can_be_missing_or_empty_but_not_invalid() {
    let (secret, next) = (File::secret(), File::new(&[b'n'; 32], 0o600));
    let accepted = |paths: &[&str]| {
        let text = format!(
            "[mesh]\nsecret_file = '{}'\naccepted_secret_files = {paths:?}",
            secret.path()
        );
        parse(&text).map(|config| {
            config
                .covey
                .mesh
                .net
                .expect("a mesh")
                .accepted_secrets
                .len()
        })
    };
    let (empty, touched) = (File::new(b"\n", 0o600), File::new(b"", 0o644));
    assert_eq!(
        accepted(&["/no/file", empty.path(), touched.path(), next.path()]),
        Ok(1)
    );
    for bad in [File::new(b"short", 0o600), File::new(&[b'n'; 32], 0o644)] {
        let error = accepted(&[bad.path()]).expect_err("rejected");
        contains(&error, &["mesh.accepted_secret_files", bad.path()]);
    }
    contains(
        &accepted(&["/no/file"; 5]).expect_err("rejected"),
        &["at most 4"],
    );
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
    for seed in ["host", "host:0", "http://h:1", "::1", "[h]:1", "h:99999"] {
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
