//! Configuration files that still use the old names of renamed settings.

use super::*;

#[test]
fn old_keys_have_the_same_effect_as_new_ones() {
    let old = parse(
        "admission.m = false\n[goodput]\nshare = '95%'\ntime_per_output_token = '40ms'\n\
         by_model.a = { share = '99%' }\n[goodput.by_model.b]\ntime_per_output_token = '20ms'",
    )
    .expect("valid");
    let new = parse(
        "admission_control.m = false\n[slo]\ntarget = '95%'\ntpot = '40ms'\n\
         by_model.a = { target = '99%' }\n[slo.by_model.b]\ntpot = '20ms'",
    )
    .expect("valid");

    assert_eq!(old.covey.admission_control, new.covey.admission_control);
    assert_eq!(old.covey.slo, new.covey.slo);
    assert_eq!(old.covey.slo_by_model, new.covey.slo_by_model);
    assert_eq!(old.warnings().len(), 6);
    assert!(new.warnings().is_empty());
}

#[test]
fn the_warning_names_the_file_the_line_and_both_keys() {
    let file = File::new(b"\n[goodput]\nttft = '1s'", 0o600);
    let expected = format!(
        "{}, line 2: `goodput` is deprecated; rename it to `slo`",
        file.path()
    );

    for flag in ["--config", "--check"] {
        let config =
            flags(&[flag, file.path(), "--worker", "http://10.0.0.7:8000"]).expect("valid");
        assert_eq!(config.warnings(), [expected.as_str()]);
    }
}

#[test]
fn an_old_key_next_to_its_new_name_is_rejected() {
    for (text, problem) in [
        ("[goodput]\n[slo]", "`goodput` was renamed to `slo`"),
        (
            "admission.a = true\nadmission_control.b = true",
            "`admission` was renamed to `admission_control`",
        ),
        (
            "slo.by_model.m.share = '9%'\nslo.by_model.m.target = '9%'",
            "`share` was renamed to `target`",
        ),
    ] {
        rejected(text, &["line 3: ", problem, "also set on line 4"]);
    }
}

#[test]
fn errors_under_old_keys_keep_their_line() {
    rejected("[goodput]\n\nshare = 0.9", &["line 5: ", "percentage"]);
    rejected(
        "[goodput]\ntfft = '1s'",
        &["line 4: ", "unknown key `tfft`"],
    );
    rejected("\ngoodput = 3", &["line 4: "]);
}

#[test]
fn a_model_named_like_an_old_key_is_not_renamed() {
    let settings =
        Settings::parse("aliases.goodput = 'm'\nslo.by_model.share.ttft = '1s'").expect("valid");

    assert!(settings.aliases.contains_key("goodput"));
    assert!(settings.slo.by_model.contains_key("share"));
    assert!(settings.deprecations.is_empty());
}
